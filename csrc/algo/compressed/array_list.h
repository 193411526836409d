// The arrays of a list, which an allreduce with a codec takes as one array in place.
//
// Packing them would cost two passes over memory, and write to all blocks of zeros. So a segment that lies within one
// array is used where it is, and only the others are packed.
#pragma once
#include <map>
#include <mutex>
#include <vector>

#include "core/buffer.h"

namespace pycoll::algo {

class ArrayList {
 public:
  // Takes host arrays that do not overlap. `packed` is temporary memory, as long as all of them together.
  ArrayList(std::vector<Buffer> arrays, Buffer packed);

  // Returns a segment's elements, packing them if necessary. Segments must be equal or disjoint. It is thread-safe.
  Buffer operator[](Range segment);
  // Copies the segments that were packed back to the arrays.
  void unpack();

 private:
  // Calls body(a part of an array, its place in `packed_`) for the parts that make up the segment.
  void for_parts(Range segment, auto&& body) const;

  const std::vector<Buffer> arrays_;
  const Buffer packed_;
  std::vector<size_t> ends_;  // the end of each array in the concatenation
  std::mutex mutex_;
  std::map<size_t, Range> packed_segments_;  // by their first elements
};

}  // namespace pycoll::algo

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
  // The arrays are the host's, and do not overlap. `packed` is temporary memory, as long as they are together.
  ArrayList(std::vector<Buffer> arrays, Buffer packed);

  // Where a segment's elements are. Segments must be equal or disjoint. Any thread may call it.
  Buffer operator[](Range segment);
  // Copies the segments that were packed back to the arrays.
  void unpack();

 private:
  // Calls body(a part of an array, its place in `packed_`) for the parts that make up the segment.
  void for_parts(Range segment, auto&& body) const;

  const std::vector<Buffer> arrays_;
  const Buffer packed_;
  std::vector<size_t> ends_;  // of each array among all elements
  std::mutex mutex_;
  std::map<size_t, Range> packed_segments_;  // by their first elements
};

}  // namespace pycoll::algo

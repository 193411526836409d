// Converts records to columns or lines of text, for output files.
#pragma once
#include <string>
#include <vector>

#include "records/merge.h"

namespace pycoll::records {

// Records whose keys are of one type and whose values are of one kind (see value.h).
struct Columns {
  KeyType key_type = KeyType::text;
  char kind = 'n';
  std::string keys;                 // concatenated
  std::vector<int64_t> key_ends;    // offsets in `keys`
  std::vector<int64_t> wholes;      // kind i, or the concatenated numbers of all sets
  std::vector<double> reals;        // kind f
  std::vector<int64_t> value_ends;  // kind d: in wholes; kinds s and b: in values
  std::string values;               // kinds s and b
};

// Reads the records of a merge in batches.
class Rows {
 public:
  explicit Rows(Merge& merge) : merge_(merge) {}
  // Returns about `bytes` bytes of records, stopping before one of another type or kind. An empty result means the end.
  // With `as_real`, integers become doubles.
  Columns columns(size_t bytes, bool as_real);
  // Returns the next records as lines of key, tab, value, about `bytes` bytes; "" means the end. Raises InvalidArgument
  // for a value that has no text.
  std::string lines(size_t bytes);
  bool next(Record& record);
  uint64_t taken() const { return taken_; }

 private:
  Merge& merge_;
  Record left_;  // read by columns(), which had to stop before it
  bool has_left_ = false;
  uint64_t taken_ = 0;
};

}  // namespace pycoll::records

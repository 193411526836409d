// Merges the records of R runs into one stream in order, folded by key, by a heap: about log2 R comparisons of tokens a
// record.
#pragma once
#include <string>
#include <vector>

#include "records/run.h"
#include "records/value.h"

namespace pycoll::records {

class Merge {
 public:
  // Opens the sources, each with a read buffer of up to `buffer` bytes.
  Merge(Fold fold, Order order, std::vector<Segments> sources, size_t buffer);

  // Reads the next record, which is valid until the next call. Without a fold, a key's records come in source order.
  bool next(Record& record);
  // Writes the next `bytes` bytes of the stream, encoded as in a run, or fewer at its end. A record may span two calls.
  size_t fill(char* to, size_t bytes);
  size_t read() const { return read_; }  // bytes of records taken from the sources so far

 private:
  struct Source {
    Reader reader;
    Record record;
    uint64_t token = 0;
  };
  bool before(size_t a, size_t b) const;
  void advance(size_t source);
  void sink(size_t place);

  Fold fold_;
  Order order_;
  std::vector<Source> sources_;
  std::vector<size_t> heap_;  // sources that have a record, the first in order on top
  std::string key_, value_, stream_;
  size_t streamed_ = 0;
  IdSet ids_;
  size_t read_ = 0;
};

}  // namespace pycoll::records

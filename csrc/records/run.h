// A run is a sorted sequence of records in an unnamed file, which disappears when its last user closes it. A record is
// the key's bytes and type as varint(bytes * 8 + type), the key, varint(bytes of the value), the value.
#pragma once
#include <array>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "records/file.h"
#include "records/key.h"

namespace pycoll::records {

struct Record {
  Key key;
  std::string_view value;
};
void put_record(std::string& to, const Record& record);

struct Span {
  size_t begin, end;
};

// Parts of a file whose records, one part after the other, are in order.
struct Segments {
  std::shared_ptr<const File> file;
  std::vector<Span> spans;
  size_t largest = 0;  // bytes of the largest record, if it is a large one (see Run) and known
  size_t bytes() const;
};

// Reads the records of segments. A record is valid until the next call of next(). Memory: `buffer` bytes, or the
// largest record if that is longer.
class Reader {
 public:
  Reader(Segments segments, size_t buffer);
  bool next(Record& record);
  size_t offset() const;  // the file offset of the next record

 private:
  bool refill(size_t wanted);
  Segments segments_;
  size_t span_ = 0, at_ = 0;  // what is read next from the file
  std::vector<char> buffer_;
  const char *p_ = nullptr, *end_ = nullptr;
};

class Run {
 public:
  // Creates an empty run, to which records must be added in order.
  Run(Order order, const Folder& folder);
  void add(uint64_t token, const Record& record);
  void finish();

  static constexpr size_t kLarge = 64 << 10;  // bytes; Segments::largest counts records from this length on
  Segments all() const;
  Segments buckets(const std::vector<bool>& wanted) const;  // only for runs in hash order
  Segments between(const Key* from, const Key* to) const;   // only in key order: from <= key < to
  std::array<uint64_t, kBuckets> bucket_bytes() const;      // only for runs in hash order
  // Returns the prefix and type of one key about every interval() bytes, for a run in key order.
  const std::vector<std::pair<std::string, uint8_t>>& sample() const { return sample_; }
  size_t interval() const { return interval_; }
  size_t bytes() const { return file_->bytes(); }
  int level = 0;  // how often its records were merged

 private:
  static constexpr size_t kMostSample = 128 << 10;     // bytes that the sample may take
  static constexpr size_t kMostSampledKey = 32 << 10;  // bytes of a key that are kept
  size_t find(const Key& key) const;
  Segments part(std::vector<Span> spans) const;
  void take_sample(size_t place, const Key& key);
  void flush();
  Order order_;
  std::shared_ptr<File> file_;
  std::string buffer_;
  std::array<size_t, kBuckets + 1> starts_{};  // each bucket's offset, in hash order
  int bucket_ = 0;
  std::vector<std::pair<std::string, uint8_t>> sample_;  // only in key order
  size_t interval_ = 1 << 10;
  std::vector<size_t> places_;  // the offsets of the sampled records
  size_t sampled_ = 0;          // bytes of the sample
  std::vector<Span> large_;     // records of kLarge bytes and more
};

}  // namespace pycoll::records

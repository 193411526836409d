#include "records/run.h"

#include <algorithm>
#include <cstring>

#include "core/error.h"
#include "records/varint.h"

namespace pycoll::records {
namespace {

constexpr size_t kWrite = 256 << 10;

}  // namespace

void put_record(std::string& to, const Record& record) {
  put_varint(to, record.key.bytes.size() * 8 + uint64_t(record.key.type));
  to += record.key.bytes;
  put_varint(to, record.value.size());
  to += record.value;
}

size_t Segments::bytes() const {
  size_t sum = 0;
  for (const Span& span : spans) sum += span.end - span.begin;
  return sum;
}

Reader::Reader(Segments segments, size_t buffer) : segments_(std::move(segments)), buffer_(buffer) {
  if (!segments_.spans.empty()) at_ = segments_.spans[0].begin;
}

size_t Reader::offset() const {
  return at_ - size_t(end_ - p_);
}

// Moves what is left to the front and reads on behind it. A record longer than the buffer makes the buffer grow, but
// never beyond what is left to read: in a damaged file `wanted` may be any number.
bool Reader::refill(size_t wanted) {
  const size_t left = size_t(end_ - p_);
  if (wanted > buffer_.size()) {
    size_t ahead = left;
    for (size_t span = span_; span < segments_.spans.size() && ahead < wanted; ++span)
      ahead += segments_.spans[span].end - (span == span_ ? at_ : segments_.spans[span].begin);
    std::vector<char> larger(std::max(std::min(wanted, ahead), left));
    std::copy(p_, end_, larger.data());
    buffer_ = std::move(larger);
  } else {
    std::memmove(buffer_.data(), p_ ? p_ : buffer_.data(), left);
  }
  size_t filled = left;
  while (span_ < segments_.spans.size() && filled < buffer_.size()) {
    const Span& span = segments_.spans[span_];
    const size_t bytes = std::min(buffer_.size() - filled, span.end - at_);
    filled += segments_.file->read(at_, buffer_.data() + filled, bytes);
    at_ += bytes;
    if (at_ == span.end && ++span_ < segments_.spans.size()) at_ = segments_.spans[span_].begin;
  }
  p_ = buffer_.data();
  end_ = p_ + filled;
  return filled > left;
}

bool Reader::next(Record& record) {
  while (true) {
    const char* p = p_;
    uint64_t key, value;
    size_t wanted = size_t(end_ - p_) + kMostVarint;
    if (get_varint(p, end_, key)) {
      PYCOLL_CHECK_AS(TransportError, key % 8 < kKeyTypes, "mapreduce: a record has a key of type ", key % 8);
      if (key / 8 <= size_t(end_ - p)) {
        record.key = {{p, key / 8}, KeyType(key % 8)};
        p += key / 8;
        if (get_varint(p, end_, value)) {
          if (value <= size_t(end_ - p)) {
            record.value = {p, value};
            p_ = p + value;
            return true;
          }
          wanted = size_t(p - p_) + value;
        }
      } else {
        wanted = size_t(p - p_) + key / 8 + kMostVarint;
      }
    }
    if (!refill(wanted)) {
      PYCOLL_CHECK_AS(TransportError, p_ == end_, "mapreduce: the last record is not whole");
      return false;
    }
  }
}

Run::Run(Order order, const Folder& folder) : order_(order), file_(std::make_shared<File>(folder)) {}

void Run::flush() {
  file_->append(buffer_);
  buffer_.clear();
}

void Run::add(uint64_t token, const Record& record) {
  const size_t place = file_->bytes() + buffer_.size();
  if (order_ == Order::hash) {
    while (bucket_ < bucket_of(token)) starts_[size_t(++bucket_)] = place;
  } else if (places_.empty() || place - places_.back() >= interval_) {
    take_sample(place, record.key);
  }
  put_record(buffer_, record);
  const size_t end = file_->bytes() + buffer_.size();
  if (end - place >= kLarge) large_.push_back({place, end});
  if (buffer_.size() >= kWrite) flush();
}

// Drops every second key once the sample is too large.
void Run::take_sample(size_t place, const Key& key) {
  const auto room = [](const auto& sampled) { return sizeof sampled + sizeof(size_t) + sampled.first.size(); };
  sample_.emplace_back(key.bytes.substr(0, kMostSampledKey), uint8_t(key.type));
  places_.push_back(place);
  sampled_ += room(sample_.back());
  if (sampled_ <= kMostSample) return;
  const size_t half = sample_.size() / 2;
  sampled_ = 0;
  for (size_t i = 0; i < half; ++i) {
    sample_[i] = std::move(sample_[2 * i]);
    places_[i] = places_[2 * i];
    sampled_ += room(sample_[i]);
  }
  sample_.resize(half);
  places_.resize(half);
  interval_ *= 2;
}

void Run::finish() {
  flush();
  buffer_.shrink_to_fit();
  large_.shrink_to_fit();
  while (bucket_ < kBuckets) starts_[size_t(++bucket_)] = file_->bytes();
}

Segments Run::all() const {
  return part({{0, file_->bytes()}});
}

// One pass finds the largest record: spans and large_ are both in order of place, and no record crosses a span's end.
Segments Run::part(std::vector<Span> spans) const {
  size_t largest = 0;
  auto large = large_.begin();
  for (const Span& span : spans) {
    while (large != large_.end() && large->begin < span.begin) ++large;
    for (; large != large_.end() && large->begin < span.end; ++large)
      largest = std::max(largest, large->end - large->begin);
  }
  return {file_, std::move(spans), largest};
}

Segments Run::buckets(const std::vector<bool>& wanted) const {
  std::vector<Span> spans;
  for (size_t i = 0; i < kBuckets; ++i) {
    if (!wanted[i] || starts_[i] == starts_[i + 1]) continue;
    if (!spans.empty() && spans.back().end == starts_[i])
      spans.back().end = starts_[i + 1];
    else
      spans.push_back({starts_[i], starts_[i + 1]});
  }
  return part(std::move(spans));
}

std::array<uint64_t, kBuckets> Run::bucket_bytes() const {
  std::array<uint64_t, kBuckets> bytes;
  for (size_t i = 0; i < kBuckets; ++i) bytes[i] = starts_[i + 1] - starts_[i];
  return bytes;
}

// Returns the offset of the first record whose key is not before `key`. Reads on from the last sampled key before it.
size_t Run::find(const Key& key) const {
  const auto before = [&](const Key& a) { return behind_token(a, key); };
  // A sampled key that was cut, and begins as `key` does, may lie on either side: it does not count as before.
  const auto sampled = std::partition_point(sample_.begin(), sample_.end(), [&](const auto& s) {
    const bool cut = s.first.size() == kMostSampledKey && key.bytes.starts_with(s.first);
    return !cut && before({s.first, KeyType(s.second)});
  });
  if (sampled == sample_.begin()) return 0;
  const size_t from = places_[size_t(sampled - sample_.begin()) - 1];
  Reader reader({file_, {{from, file_->bytes()}}}, 32 << 10);
  size_t place = from;
  for (Record record; reader.next(record) && before(record.key);) place = reader.offset();
  return place;
}

Segments Run::between(const Key* from, const Key* to) const {
  const size_t begin = from ? find(*from) : 0, end = to ? find(*to) : file_->bytes();
  return begin < end ? part({{begin, end}}) : part({});
}

}  // namespace pycoll::records

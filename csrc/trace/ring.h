// A ring of the latest records from one writer, which never waits; any thread may read them meanwhile.
//
// It is a sequence lock over the whole ring: a reader copies, checks again how far the writer is, and throws away what
// may have been overwritten. Records are copied as relaxed atomic words, so that there is no data race.
#pragma once
#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstdint>
#include <cstring>
#include <memory>
#include <tuple>
#include <vector>

namespace pycoll::trace {

template <class Record>
class Ring {
 public:
  // Creates a ring that keeps at least `capacity` records. Pages that were never written cost nothing.
  explicit Ring(size_t capacity) : mask_(std::bit_ceil(capacity + 1) - 1), words_(new uint64_t[(mask_ + 1) * kWords]) {}

  void push(const Record& record) {
    std::apply([this](auto... words) { push_words(words...); }, std::bit_cast<std::array<uint64_t, kWords>>(record));
  }
  // Appends a record from registers. One that is assembled in memory first takes twice as long.
  template <class... Words>
  [[gnu::always_inline]] void push_words(Words... words) {
    static_assert(sizeof...(Words) == kWords);
    const uint64_t index = written_.load(std::memory_order_relaxed);
    uint64_t* to = place(index);
    std::atomic_thread_fence(std::memory_order_release);
    (std::atomic_ref(*to++).store(uint64_t(words), std::memory_order_relaxed), ...);
    written_.store(index + 1, std::memory_order_release);
    // A store that misses the cache would hold up those behind it, which peers wait for.
    for (size_t word = 7; word < kWords; word += 8) __builtin_prefetch(place(index + 2) + word, 1);
  }

  // Maps the first pages before the first push, since each page fault would take longer than a short collective.
  void touch(size_t bytes) { std::memset(words_.get(), 0, std::min(bytes, (mask_ + 1) * sizeof(Record))); }

  uint64_t written() const { return written_.load(std::memory_order_acquire); }
  // Returns how many records have been overwritten, or are about to be.
  uint64_t dropped() const {
    const uint64_t all = written();
    return all - std::min(all, mask_);
  }

  struct Reading {
    std::vector<Record> records;
    uint64_t next;  // the index behind the last of them
  };
  // Returns the surviving records from index `first` on, but only the last `most` of them.
  Reading read(uint64_t first, uint64_t most) const {
    const uint64_t end = written();
    first = std::clamp(first, end - std::min({end, most, mask_}), end);
    std::vector<Record> records(end - first);
    for (uint64_t index = first; index < end; ++index) {
      uint64_t words[kWords];
      for (size_t i = 0; i < kWords; ++i) words[i] = std::atomic_ref(place(index)[i]).load(std::memory_order_relaxed);
      std::memcpy(static_cast<void*>(&records[index - first]), words, sizeof words);
    }
    std::atomic_thread_fence(std::memory_order_acquire);
    records.erase(records.begin(), records.begin() + ptrdiff_t(std::clamp(dropped(), first, end) - first));
    return {std::move(records), end};
  }

 private:
  static constexpr size_t kWords = sizeof(Record) / sizeof(uint64_t);
  uint64_t* place(uint64_t index) const { return &words_[(index & mask_) * kWords]; }

  const uint64_t mask_;
  const std::unique_ptr<uint64_t[]> words_;
  std::atomic<uint64_t> written_{0};
};

}  // namespace pycoll::trace

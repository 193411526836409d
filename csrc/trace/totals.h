// The sums over all events of a communicator, which outlast its ring. One thread at a time adds; any may read.
#pragma once
#include <atomic>
#include <bit>
#include <map>
#include <mutex>
#include <vector>

#include "trace/event.h"

namespace pycoll::trace {

// Operations of one kind, algorithm, codec and size. Times are nanoseconds.
struct Series {
  struct Key {
    uint32_t codec;
    Kind kind;
    Algo algo;
    uint16_t size_log2;  // of the bytes, rounded down
  } key;
  // exposed: for how long the program has waited.
  enum { calls, bytes, wire_bytes, time, exposed, first_phase, kSums = first_phase + kPhases };
  std::array<int64_t, kSums> sums;
};

class Totals {
 public:
  // ranks: more than any member's number in the job.
  explicit Totals(size_t ranks) : waited_for_(ranks) {}

  void add(const Event& event) {
    const auto key = std::bit_cast<uint64_t>(
        Series::Key{event.codec, event.signature.kind, event.algo, uint16_t(std::bit_width(event.bytes() | 1) - 1)});
    if (key != key_) select(key);
    Sums& sums = *sums_;
    increase(sums[Series::calls], 1);
    increase(sums[Series::bytes], int64_t(event.bytes()));
    increase(sums[Series::wire_bytes], int64_t(event.wire_bytes));
    increase(sums[Series::time], event.ended - event.started);
    if (event.blocked) increase(sums[Series::exposed], event.ended - event.blocked);
    for (size_t phase = 0; phase < kPhases; ++phase)
      if (event.phases[phase]) increase(sums[Series::first_phase + phase], event.phases[phase]);
    if (event.late != kNobody) increase(waited_for_[size_t(event.late)], event.phases[size_t(Phase::arrival)]);
  }

  std::vector<Series> series() const;
  // Nanoseconds until each rank had come, by its number in the job.
  std::vector<int64_t> waited_for() const;

 private:
  using Sum = std::atomic<int64_t>;
  using Sums = std::array<Sum, Series::kSums>;
  static void increase(Sum& sum, int64_t by) {
    sum.store(sum.load(std::memory_order_relaxed) + by, std::memory_order_relaxed);
  }
  [[gnu::noinline]] void select(uint64_t key);

  uint64_t key_ = ~uint64_t(0);  // of the last event
  Sums* sums_ = nullptr;
  std::vector<Sum> waited_for_;
  mutable std::mutex mutex_;  // for a new series, and for readers
  std::map<uint64_t, Sums> all_;
};

}  // namespace pycoll::trace

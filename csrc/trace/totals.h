// The sums over all events of a communicator, which outlast its ring. One thread at a time adds; any may read.
#pragma once
#include <atomic>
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
    uint16_t size_log2;  // log2 of the bytes, rounded down
  } key;
  // The indices of `sums`. `codec_time` is CPU time, and `exposed` is the time for which the program has waited.
  enum { calls, bytes, wire_bytes, codec_time, time, exposed, first_phase, kSums = first_phase + kPhases };
  std::array<int64_t, kSums> sums;
};

class Totals {
 public:
  // Creates empty totals. `ranks` exceeds every member's world rank.
  explicit Totals(size_t ranks) : waited_for_(ranks + 1) {}

  // Adds an event without its `excluded` time (Phases::excluded()), so overlapping collectives count no time twice.
  void add(const Event& event, Ticks excluded = 0);
  // Selects the series to which the next three methods add. Short collectives use these instead of add().
  void select(const SignatureWords& signature, uint32_t codec, Algo algo) {
    if (signature[0] != signature_[0] || signature[1] != signature_[1] || codec != codec_ || algo != algo_ || !sums_)
      find(signature, codec, algo);
  }
  void add_call(uint64_t wire_bytes, Ticks time, Ticks exposed) {
    Sums& sums = *sums_;
    increase(sums[Series::calls], 1);
    increase(sums[Series::bytes], bytes_);
    increase(sums[Series::wire_bytes], int64_t(wire_bytes));
    increase(sums[Series::time], time);
    increase(sums[Series::exposed], exposed);
  }
  void add_codec_time(int64_t nanoseconds) { increase((*sums_)[Series::codec_time], nanoseconds); }
  void add_arrival(int late, Ticks span) {
    increase((*sums_)[Series::first_phase], span);
    increase(waited_for_[size_t(late - kNobody)], span);  // There is no branch, since the last rank is unpredictable.
  }

  std::vector<Series> series() const;
  // Returns the nanoseconds spent waiting for each rank to arrive, by world rank.
  std::vector<int64_t> waited_for() const;

 private:
  using Sum = std::atomic<int64_t>;
  using Sums = std::array<Sum, Series::kSums>;
  static void increase(Sum& sum, int64_t by) {
    sum.store(sum.load(std::memory_order_relaxed) + by, std::memory_order_relaxed);
  }
  void find(const SignatureWords& signature, uint32_t codec, Algo algo);

  // The selected series.
  SignatureWords signature_{};
  uint32_t codec_ = 0;
  Algo algo_ = Algo::automatic;
  int64_t bytes_ = 0;
  Sums* sums_ = nullptr;

  std::vector<Sum> waited_for_;  // Index 0 stands for kNobody.
  mutable std::mutex mutex_;     // for a new series, and for readers
  std::map<uint64_t, Sums> all_;
};

}  // namespace pycoll::trace

// Learns the rate of a distant link from the bytes that a rank sends over it anyway.
//
// Bytes that were given to the system after some moment, and are acknowledged by now, have passed the link in between,
// less one round trip. So every such sample is a lower bound, however late the rank looks, and the highest one counts.
// It is the link's rate if packets queued meanwhile. Otherwise TCP's window or the program may have been the limit.
#pragma once
#include <cstdint>
#include <deque>

namespace pycoll {

// An estimator of a link's rate. It reads no clock and no socket, so tests can drive it. Times are in seconds.
class RateMeter {
 public:
  // Records that the kernel has just accepted `bytes` for a peer. `round_trip` excludes queueing, and is 0 if unknown.
  void give(uint64_t bytes, double round_trip, double now);
  // Records that `bytes` more were acknowledged. `queueing` is by how much their round trips exceeded the shortest.
  void arrive(uint64_t bytes, double queueing, double now);

  // Returns the rate in bytes per second, or 0 before the first sample.
  double rate() const { return rate_; }
  // Whether the link has been full at about that rate.
  bool is_full() const { return rate_ > 0 && 2 * queued_rate_ >= rate_; }

 private:
  struct Mark {
    double time;
    uint64_t given;  // bytes handed to the kernel before that time
  };

  std::deque<Mark> marks_;
  uint64_t given_ = 0, arrived_ = 0;
  double round_trip_ = 0;              // the shortest of the peers'
  double rate_ = 0, queued_rate_ = 0;  // the highest sample, and the highest one with a queue
};

}  // namespace pycoll

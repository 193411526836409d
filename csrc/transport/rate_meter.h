// Learns the rate of a distant link from the bytes that a rank sends over it anyway.
//
// Bytes that were given to the system after some moment, and are acknowledged by now, have passed the link in between,
// less one round trip. So every such sample is a lower bound, however late the rank looks, and the highest one counts.
// It is the link's rate if packets queued meanwhile. Otherwise TCP's window or the program may have been the limit.
#pragma once
#include <cstdint>
#include <deque>

namespace pycoll {

// It reads no clock and no socket, so tests can drive it. Times are in seconds.
class RateMeter {
 public:
  // The system has just taken so many bytes for a peer. round_trip: to it, without queues; 0: not known yet.
  void give(uint64_t bytes, double round_trip, double now);
  // So many more of those have been acknowledged. queueing: by how much their round trips were longer.
  void arrive(uint64_t bytes, double queueing, double now);

  // Bytes a second; 0 before the first sample.
  double rate() const { return rate_; }
  // Whether the link has been full at about that rate.
  bool is_full() const { return rate_ > 0 && 2 * queued_rate_ >= rate_; }

 private:
  struct Mark {
    double time;
    uint64_t given;  // before it
  };

  std::deque<Mark> marks_;
  uint64_t given_ = 0, arrived_ = 0;
  double round_trip_ = 0;              // the shortest of the peers'
  double rate_ = 0, queued_rate_ = 0;  // the highest sample, and the highest one with a queue
};

}  // namespace pycoll

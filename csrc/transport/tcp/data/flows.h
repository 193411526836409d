// Chooses the number of connections to a near peer. One fills a link, unless the network caps each flow, as clouds do.
// Only goodput tells such a cap from a full link. So twice or half as many are tried periodically, and the larger
// number stays only if it sends clearly more.
#pragma once
#include <algorithm>
#include <cstddef>
#include <cstdint>

namespace pycoll::tcp {

// The delivered and pending bytes of all connections to a peer.
struct Backlog {
  uint64_t arrived = 0;  // bytes
  uint64_t waiting = 0;  // bytes that the system has taken, and that have not arrived
  double stalled = 0;    // seconds in which the receiver had no room, summed over the connections
};

class Flows {
 public:
  static constexpr size_t kMost = 16;
  static constexpr size_t kChunk = 64 << 10;  // bytes that a connection sends per turn

  // Returns the number of connections to use now, perhaps as a trial.
  size_t count() const { return count_; }
  // Returns the best number of connections so far; goodput() is their rate in bytes per second.
  size_t best() const { return best_; }
  double goodput() const { return goodput_; }

  // Takes a sample at `now`, in seconds. Call it periodically while sending. Only time in which all were busy counts.
  void update(const Backlog& backlog, double now) {
    const double seconds = now - looked_, bytes = double(backlog.arrived) - double(before_.arrived);
    const double stalled = backlog.stalled - before_.stalled;
    const bool busy = std::min(backlog.waiting, before_.waiting) > count_ * kChunk &&
                      (seconds < kGap || bytes < double(before_.waiting));
    before_ = backlog;
    looked_ = now;
    if (!busy) return;
    if (skip_ > 0) {
      skip_ -= seconds;
      return;
    }
    sum_ = {sum_.seconds + seconds, sum_.bytes + bytes, sum_.stalled + stalled};
    if (sum_.seconds < kMeasure) return;
    const double goodput = sum_.bytes / sum_.seconds;
    if (count_ != best_)
      judge(goodput);
    else if (goodput > 0 && (best_ > 1 || sum_.stalled < kStalled * sum_.seconds))
      begin_trial(goodput);
    sum_ = {};
  }

 private:
  static constexpr double kMeasure = 0.05, kWarmUp = 0.02;  // seconds of a measurement, and before it
  static constexpr double kGap = 0.02;                      // Samples closer than this, in seconds, hide no long pause.
  static constexpr double kFirstRest = 1, kLongestRest = 64;  // seconds after a trial that changed nothing
  static constexpr double kGain = 1.15;                       // the goodput factor that justifies twice the connections
  static constexpr double kStalled = 0.25;  // the share of time stalled at which the receiver is the limit

  void begin_trial(double goodput) {
    goodput_ = goodput;
    if (best_ == 1 || best_ == kMost) more_ = best_ == 1;
    count_ = more_ ? 2 * best_ : best_ / 2;
    skip_ = kWarmUp + std::min(kFirstRest, double(before_.waiting) / goodput);  // the backlog uses the old count
  }

  void judge(double goodput) {
    const bool better = more_ ? goodput > kGain * goodput_ : kGain * goodput > goodput_;
    if (better) {
      best_ = count_;
      goodput_ = goodput;
      if (goodput > 0 && best_ > 1 && best_ < kMost) return begin_trial(goodput);
    }
    count_ = best_;
    more_ = !more_;
    skip_ = rest_;
    rest_ = std::min(4 * rest_, kLongestRest);
  }

  struct Sum {
    double seconds = 0, bytes = 0, stalled = 0;
  };

  size_t count_ = 1, best_ = 1;
  bool more_ = true;  // the trial is of more connections
  double goodput_ = 0, looked_ = 0, skip_ = kWarmUp, rest_ = kFirstRest;
  Backlog before_;
  Sum sum_;
};

}  // namespace pycoll::tcp

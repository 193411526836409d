// How many connections share what goes to a near peer. One fills a line, unless the network holds each flow to a rate
// of its own, as clouds do. Nothing but goodput tells such a cap from a full line. So twice as many are tried now and
// then, or half as many, and the larger number stays only if it sends clearly more.
#pragma once
#include <algorithm>
#include <cstddef>
#include <cstdint>

namespace pycoll::tcp {

// What the connections to a peer have done, and have yet to do.
struct Backlog {
  uint64_t arrived = 0;  // bytes
  uint64_t waiting = 0;  // bytes that the system has taken, and that have not arrived
  double stalled = 0;    // seconds in which the receiver had no room, summed over the connections
};

class Flows {
 public:
  static constexpr size_t kMost = 16;
  static constexpr size_t kChunk = 64 << 10;  // bytes that a connection takes in its turn

  // To be used now, perhaps on trial.
  size_t count() const { return count_; }
  // That has proved best so far, and the bytes a second that they sent.
  size_t best() const { return best_; }
  double goodput() const { return goodput_; }

  // Asked now and then while something is sent; now: in seconds. Only the time counts in which all had work to do.
  void look(const Backlog& backlog, double now) {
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
  static constexpr double kMeasure = 0.05, kWarmUp = 0.02;    // seconds of a measurement, and before it
  static constexpr double kGap = 0.02;                        // seconds between two looks that hide no long pause
  static constexpr double kFirstRest = 1, kLongestRest = 64;  // seconds after a trial that changed nothing
  static constexpr double kGain = 1.15;                       // times the goodput, for twice the connections
  static constexpr double kStalled = 0.25;                    // of the time: the receiver is the limit

  void begin_trial(double goodput) {
    goodput_ = goodput;
    if (best_ == 1 || best_ == kMost) more_ = best_ == 1;
    count_ = more_ ? 2 * best_ : best_ / 2;
    skip_ = kWarmUp + std::min(kFirstRest, double(before_.waiting) / goodput);  // what waits was shared out before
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

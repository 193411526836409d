// Virtual time, and the random numbers of one seed.
#pragma once
#include <bit>
#include <cstdint>
#include <cstdio>
#include <queue>
#include <tuple>
#include <vector>

#include "core/error.h"
#include "liveness/timers.h"

namespace simulation {

using pycoll::concat, pycoll::liveness::kNever;

// SplitMix64 (Steele, Lea and Flood 2014). The standard's distributions differ between libraries.
struct Random {
  uint64_t state;

  uint64_t next() {
    uint64_t x = state += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
  }
  int below(int count) { return int(next() % uint64_t(count)); }
  double between(double low, double high) { return low + (high - low) * double(next() >> 11) * 0x1p-53; }
  bool chance(double probability) { return between(0, 1) < probability; }
};

class Clock {
 public:
  struct Target {
    virtual void fire(int subject) = 0;

   protected:
    ~Target() = default;
  };

  explicit Clock(bool verbose) : verbose_(verbose) {}

  double now() const { return now_; }
  // A hash of all events so far.
  uint64_t trace() const { return trace_; }
  void at(double time, Target& target, int subject = 0) { events_.push({time, ++order_, &target, subject}); }
  // False if nothing is due before the limit.
  bool step(double limit) {
    if (events_.empty() || events_.top().time > limit) return now_ = limit, false;
    const Event event = events_.top();
    events_.pop();
    now_ = event.time;
    trace_ = 31 * trace_ + std::bit_cast<uint64_t>(now_) + uint64_t(event.subject);
    event.target->fire(event.subject);
    return true;
  }
  template <class... Parts>
  void log(const Parts&... parts) const {
    if (verbose_) std::printf("%8.4f %s\n", now_, concat(parts...).c_str());
  }

 private:
  struct Event {
    double time;
    uint64_t order;
    Target* target;
    int subject;
    bool operator<(const Event& other) const { return std::tie(time, order) > std::tie(other.time, other.order); }
  };

  const bool verbose_;
  double now_ = 0;
  uint64_t order_ = 0, trace_ = 0;
  std::priority_queue<Event> events_;
};

}  // namespace simulation

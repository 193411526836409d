// Decides how long a wait polls before it sleeps, since a near peer answers sooner than a sleeper wakes.
#pragma once
#include <sched.h>

#include <algorithm>
#include <utility>

#include "core/background.h"
#include "core/deadline.h"

namespace pycoll::tcp {

class Spin {
 public:
  // Creates the policy. If `crowded`, ranks share cores and must sleep to wait; `sharers` is their number, if large.
  explicit Spin(bool crowded, int sharers = 0) : crowded_(crowded), slice_(std::max(kSlice, sharers * kTurn)) {}

  // Starts a wait.
  void begin() {
    last_ = Deadline::now();
    until_ = last_ + (crowded_ ? 0 : may_yield() ? kLong : kShort);
    next_yield_ = last_ + (crowded_ ? 0 : kYield);
    yielded_ = false;
  }

  // Decides after each poll whether to poll again rather than sleep. `moved` means that the poll found work.
  bool again(bool moved) {
    double now = Deadline::now();
    // Work earns twice its time in polling. So a transfer that keeps the core busy never sleeps, and a slow one does.
    if (moved && !crowded_) until_ = std::max(until_, now + std::min(kLong, 2 * (now - last_)));
    if (now >= until_ && (yielded_ || !may_yield())) return false;
    if (now >= next_yield_ && may_yield()) now = yield(now);
    last_ = now;
    return true;
  }

  // Records that the wait has slept.
  void woke() {
    const double before = std::exchange(last_, Deadline::now());
    has_slept_long_ = last_ - before > kLong;
  }
  // Whether the last sleep took longer than a wait spins.
  bool has_slept_long() const { return has_slept_long_; }

 private:
  static constexpr double kLong = 250e-6, kShort = 30e-6;  // seconds of polling, with and without yields
  static constexpr double kYield = 3e-6;                   // seconds between two yields
  static constexpr double kSlice = 1e-3;   // seconds: a process that keeps the core this long is computing
  static constexpr double kTurn = 250e-6;  // seconds that each of many waiting ranks may keep it
  static constexpr double kShun = 30;      // the pause after a slow yield, as a multiple of its duration

  bool may_yield() const { return last_ >= shunned_until_ && !program_computes(); }

  // Yields the core, which the sender may need, and backs off if that was slow. A process that computes keeps the core
  // for a whole time slice, while a sleeper gets it back when its message arrives.
  double yield(double before) {
    sched_yield();
    const double now = Deadline::now();
    if (now - before > slice_) shunned_until_ = now + kShun * std::min(now - before, 10 * kSlice);
    next_yield_ = now + kYield;
    yielded_ = true;
    return now;
  }

  const bool crowded_;
  const double slice_;
  bool yielded_ = false, has_slept_long_ = false;
  double last_ = 0, until_ = 0, next_yield_ = 0, shunned_until_ = 0;
};

}  // namespace pycoll::tcp

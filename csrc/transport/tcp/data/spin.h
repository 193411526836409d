// How long a wait looks again and again before it sleeps: what is near comes sooner than a sleeper wakes.
#pragma once
#include <sched.h>

#include <algorithm>
#include <utility>

#include "core/background.h"
#include "core/deadline.h"

namespace pycoll::tcp {

class Spin {
 public:
  // crowded: ranks share cores, and a rank that waits must sleep. sharers: how many, if they are many.
  explicit Spin(bool crowded, int sharers = 0) : crowded_(crowded), slice_(std::max(kSlice, sharers * kTurn)) {}

  // A wait begins.
  void begin() {
    last_ = Deadline::now();
    until_ = last_ + (crowded_ ? 0 : may_yield() ? kLong : kShort);
    next_yield_ = last_ + (crowded_ ? 0 : kYield);
    yielded_ = false;
  }

  // After each look; moved: it has found work. False if the wait should sleep until something comes.
  bool again(bool moved) {
    double now = Deadline::now();
    // Work earns twice its time in looks. So a transfer that keeps the core busy never sleeps, and a slow one does.
    if (moved && !crowded_) until_ = std::max(until_, now + std::min(kLong, 2 * (now - last_)));
    if (now >= until_ && (yielded_ || !may_yield())) return false;
    if (now >= next_yield_ && may_yield()) now = yield(now);
    last_ = now;
    return true;
  }

  // The wait has slept.
  void woke() {
    const double before = std::exchange(last_, Deadline::now());
    has_slept_long_ = last_ - before > kLong;
  }
  // Whether the last sleep took longer than a wait spins.
  bool has_slept_long() const { return has_slept_long_; }

 private:
  static constexpr double kLong = 250e-6, kShort = 30e-6;  // seconds of looks: with yields between them, and without
  static constexpr double kYield = 3e-6;                   // seconds between two yields
  static constexpr double kSlice = 1e-3;                   // seconds: who keeps the core so long is not waiting
  static constexpr double kTurn = 250e-6;                  // seconds that each of many waiting ranks may keep it
  static constexpr double kShun = 30;                      // times what a yield has lost, until the next one

  bool may_yield() const { return last_ >= shunned_until_ && !program_computes(); }

  // Who is to send may need this core. But a process that computes keeps it for a whole slice of time, while a sleeper
  // gets it back when its message comes.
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

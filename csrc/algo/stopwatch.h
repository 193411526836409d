// Seconds between two calls of lap().
#pragma once
#include <chrono>

#include "trace/phases.h"

namespace pycoll::algo {

class Stopwatch {
 public:
  // Since the start, or the last lap.
  double lap() {
    const auto now = Clock::now();
    const double seconds = std::chrono::duration<double>(now - begin_).count();
    begin_ = now;
    traced_ = traced_clock();
    return seconds;
  }
  // The same, of a lap that was spent in that phase.
  double lap(trace::Phase phase) {
    if (trace::Phases::current) trace::Phases::current->add(phase, traced_clock() - traced_);
    return lap();
  }

 private:
  using Clock = std::chrono::steady_clock;
  static Ticks traced_clock() { return trace::Phases::current ? trace::Phases::current->clock() : 0; }

  Clock::time_point begin_ = Clock::now();
  Ticks traced_ = traced_clock();
};

}  // namespace pycoll::algo

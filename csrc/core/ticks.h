// The clock of trace events. It is the processor's counter if that runs evenly, which takes less than half the time to
// read.
#pragma once
#include <cstdint>

namespace pycoll {

using Ticks = int64_t;

// Returns CLOCK_MONOTONIC_RAW, which is never adjusted, and so is a linear function of the counter.
int64_t raw_nanoseconds();

#if defined(__x86_64__)
extern const bool counter_is_even;
inline Ticks ticks() {
  return counter_is_even ? Ticks(__builtin_ia32_rdtsc()) : raw_nanoseconds();
}
#else
inline Ticks ticks() {
  return raw_nanoseconds();
}
#endif

// Converts ticks to raw_nanoseconds(), by the line through the present and the moment when the library was loaded.
class TickScale {
 public:
  TickScale();
  int64_t duration(Ticks span) const { return int64_t(double(span) * rate_); }
  // Converts a point in time. 0, which stands for never, stays 0.
  int64_t moment(Ticks at) const { return at ? nanoseconds_ + duration(at - ticks_) : 0; }

 private:
  Ticks ticks_;
  int64_t nanoseconds_;
  double rate_;
};

}  // namespace pycoll

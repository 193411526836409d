#include "core/ticks.h"

#include <cstdio>
#include <cstring>
#include <ctime>

namespace pycoll {

int64_t raw_nanoseconds() {
  timespec now;
  clock_gettime(CLOCK_MONOTONIC_RAW, &now);
  return now.tv_sec * 1'000'000'000 + now.tv_nsec;
}

#if defined(__x86_64__)
// Whether the kernel keeps time by the counter, which it does only if that has a constant rate and is the same on all
// cores.
const bool counter_is_even = [] {
  std::FILE* const file = std::fopen("/sys/devices/system/clocksource/clocksource0/current_clocksource", "re");
  if (!file) return false;
  char name[8];
  const bool even = std::fgets(name, sizeof name, file) && std::strcmp(name, "tsc\n") == 0;
  std::fclose(file);
  return even;
}();
#endif

namespace {

struct BothClocks {
  Ticks ticks;
  int64_t nanoseconds;
};

// Returns the tightest of a few paired readings, since the thread may lose its core during one.
BothClocks read_both_clocks() {
  BothClocks best{};
  Ticks least = INT64_MAX;
  for (int i = 0; i < 4; ++i) {
    const Ticks before = ticks();
    const int64_t nanoseconds = raw_nanoseconds();
    const Ticks took = ticks() - before;
    if (took >= least) continue;
    least = took;
    best = {before + took / 2, nanoseconds};
  }
  return best;
}

const BothClocks clocks_at_load = read_both_clocks();

}  // namespace

TickScale::TickScale() {
  const BothClocks now = read_both_clocks();
  ticks_ = now.ticks;
  nanoseconds_ = now.nanoseconds;
  rate_ = double(nanoseconds_ - clocks_at_load.nanoseconds) / double(ticks_ - clocks_at_load.ticks);
}

}  // namespace pycoll

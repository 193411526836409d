// When the machine is tried out again: in a steady stream now and then, and at once when blocks take much longer.
#include "check.h"
#include "transport/shm/pace.h"

using namespace pycoll;

namespace {

constexpr double kBlock = 10e-6;  // seconds that a block takes
constexpr size_t kBytes = 64 << 10;

// Seconds until a trial is due in a stream of blocks that take so long, the first of an operation each `blocks`.
double until_due(ProbeSchedule& pace, double& now, double block, int blocks = 100) {
  const double begin = now;
  for (int i = 0;; ++i, now += block)
    if (pace.due(now, i % blocks ? kBytes : 0)) return now - begin;
}

}  // namespace

TEST("a steady stream, a pause, and cores that move apart") {
  double now = 100;
  ProbeSchedule pace(0.05, 0.01);
  CHECK(pace.due(now, 0));  // the first operation of all
  CHECK(std::abs(until_due(pace, now, kBlock) - 0.05) < 2 * kBlock);
  now += 1;
  CHECK(pace.due(now, 0));  // the first after a pause
  CHECK(!pace.due(now, kBytes));

  // Cores move apart in the middle of a stream: three slow blocks tell.
  for (int i = 0; i < 1200; ++i, now += kBlock) CHECK(!pace.due(now, kBytes));
  CHECK(until_due(pace, now, 3 * kBlock) <= 5 * 3 * kBlock);
  // What is slow now is usual: no trial before its time.
  CHECK(std::abs(until_due(pace, now, 3 * kBlock) - 0.05) < 6 * kBlock);
  // Nor more often than at least, whatever happens.
  double longer = kBlock;
  for (int i = 0; i < 10; ++i, longer *= 2.5) CHECK(!pace.due(now += longer * 1e-3, kBytes));
}

TEST("slow trials take a small share of the time") {
  double now = 100, in_trials = 0;
  ProbeSchedule pace(0.05, 0.01);
  for (; now < 200; now += 0.004) {
    if (!pace.due(now, kBytes)) continue;
    pace.back_off(now, now + 0.2);
    now += 0.2, in_trials += 0.2;
  }
  CHECK(in_trials > 1 && in_trials < 3);
}

// Estimates how long a schedule takes if all ranks do the same at the same time. A message that a rank receives then
// left its sender when this rank sent one of similar size. That holds for rings, hypercubes, circulant graphs and
// pairwise exchanges. It does not hold for trees, so all their ranks are replayed.
#pragma once
#include <array>

#include "core/dry_run.h"
#include "predict/schedule.h"

namespace pycoll::predict {

struct Speeds {
  double latency;                    // seconds from sending the last byte to its arrival
  double bandwidth, spread;          // a rank's bytes per second while all send: to one peer, and to several at once
  double inside;                     // seconds per byte to a rank of the same node
  std::array<double, kTasks> tasks;  // seconds per unit of each Task
};

struct Timing {
  double seconds = 0;
  double kernels = 0;  // seconds of computing, including copies inside the node
  double bytes = 0;    // bytes that leave a node, per rank
};

// Estimates the time from rank 0's schedule. That rank has the longest chunks, and is a fold partner if the number of
// ranks is no power of two.
Timing timing_of(const Schedule& schedule, const Speeds& speeds);
// Simulates the schedules of all ranks, given in rank order, and returns the slowest rank's time.
Timing replay(std::span<const Schedule* const> schedules, const Speeds& speeds);

}  // namespace pycoll::predict

// How long a schedule takes if all ranks do the same at the same time: what a rank receives has left its sender when
// the like message left this rank. That holds for rings, hypercubes, circulant graphs and pairwise exchanges; for trees
// it does not, so all their ranks are replayed.
#pragma once
#include <array>

#include "core/dry_run.h"
#include "predict/schedule.h"

namespace pycoll::predict {

struct Speeds {
  double latency;                    // seconds from the last byte's leaving to its arrival
  double bandwidth, spread;          // bytes a second of a rank while all send: to one peer, and to several at once
  double inside;                     // seconds a byte to a rank of the same node
  std::array<double, kTasks> tasks;  // seconds for one of what each counts
};

struct Timing {
  double seconds = 0;
  double kernels = 0;  // seconds, copies inside the node among them
  double bytes = 0;    // that leave a node, for each of its ranks
};

// Of rank 0's schedule, which has the longest chunks, and takes in a rank that is beyond a power of two.
Timing timing_of(const Schedule& schedule, const Speeds& speeds);
// Of the slowest rank, from the schedules of all ranks in rank order.
Timing replay(std::span<const Schedule* const> schedules, const Speeds& speeds);

}  // namespace pycoll::predict

// Collectives between the GPUs of a node that take one kernel on each.
#pragma once
#include "algo/collectives.h"
#include "comm/call.h"
#include "device/bounce.h"

namespace pycoll {

// Runs a collective on short arrays. Each rank publishes its whole input, and reads what it needs of the others'. Cost:
// 1 barrier between the GPUs, and P-1 inputs read by each rank that reduces them.
void one_shot(const Call& call, DeviceBounce& node, Deadline deadline);

// Runs a collective on arrays that all ranks can access in place. An allreduce is a reduce-scatter and an allgather at
// once: rank r sums chunk r of all inputs, in rank order, and writes it into all outputs. Cost: 2 barriers between the
// GPUs, and the bytes of algo/shared_memory/symmetric.cc.
void two_shot(const Call& call, const algo::Places& places, DeviceBounce& node, Deadline deadline);

}  // namespace pycoll

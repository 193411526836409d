// The order in which a process launches, on one device, the kernels that wait for other ranks.
//
// CUDA does not promise that streams run at the same time. If two ranks launch two such kernels in opposite orders,
// each may wait for one that cannot begin. So all communicators share one total order, by Skeen's algorithm for
// atomic multicast: each rank proposes a stamp from its process's logical clock, the largest one counts, and a
// process launches in the order of the stamps.
//
// An operation gets its stamp when all of its ranks have come, not when it is called. One that a peer has yet to call
// therefore holds up no other, and ranks need no common order of calls across communicators.
#pragma once
#include <compare>
#include <cstdint>
#include <functional>

#include "core/deadline.h"
#include "core/device.h"
#include "transport/peers.h"

namespace pycoll {

// One communicator's handle on the launch order.
class LaunchOrder {
 public:
  struct Stamp {
    uint64_t time, proposer;
    auto operator<=>(const Stamp&) const = default;
  };
  // A function that returns the largest of the stamps that the ranks pass.
  using Largest = std::function<Stamp(Stamp)>;

  LaunchOrder(Device device, Peers& peers);

  // Calls `launch` in the operation's turn, which passes on however this ends. All ranks call it straight after a
  // barrier, with no CUDA call in between: that could block, and a stamp that is not agreed holds up later ones.
  void in_turn(const Largest& largest, Deadline deadline, const std::function<void()>& launch);

 private:
  const Device device_;
  Peers& peers_;
  const uint64_t proposer_;  // random, so that no two operations have the same stamp
};

// Loads pycoll's kernels onto the calling thread's device, once. Call it before any kernel waits for other ranks: CUDA
// loads a kernel at its first launch otherwise, and blocks the whole process until those that run have ended.
void preload_kernels(Device device);

}  // namespace pycoll

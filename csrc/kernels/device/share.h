// Loops over all elements of an array, whatever the number of blocks.
#pragma once
#include "kernels/device/context.h"

namespace pycoll::kernels::device {
namespace {

// Calls body(i) for this thread's share of [0, count), in a grid-stride loop.
template <class C, class Body>
PYCOLL_DEVICE void share(C& on, uint64_t count, Body body) {
  const uint64_t stride = uint64_t(on.blocks()) * kThreads;
  for (uint64_t i = uint64_t(on.block()) * kThreads + on.thread(); i < count; i += stride) body(i);
}

// Returns the grid size for blocks that take tiles in turn. It is capped, so that their final atomic additions to one
// word cause no wait.
inline uint64_t blocks_for_tiles(uint64_t tiles) {
  constexpr uint64_t most = 1 << 14;
  return tiles == 0 ? 1 : tiles < most ? tiles : most;
}

// Returns the grid size for so many elements: one per thread, or as many blocks as keep the machine busy.
template <class Machine>
uint64_t blocks_for(const Machine& machine, uint64_t elements) {
  const uint64_t wanted = elements / kThreads + 1, most = machine.fill();
  return wanted < most ? wanted : most;
}

}  // namespace
}  // namespace pycoll::kernels::device

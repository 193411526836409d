// Asymmetric fences for two sides that each store one value and then load the other's, where one side does so often and
// the other rarely, such as posting work and going to sleep. Without a fence between store and load on both sides, each
// can miss the other. Here the rare side pays for both: heavy_fence() uses membarrier(2) to make every running thread
// of every registered process pass a fence.
#pragma once
#include <atomic>

namespace pycoll {

// Registers this process for heavy_fence(). Returns false if the system does not support that.
bool reached_by_heavy_fences();

inline void light_fence(bool all_are_reached) {
  if (all_are_reached) {
    std::atomic_signal_fence(std::memory_order_seq_cst);
  } else {
    std::atomic_thread_fence(std::memory_order_seq_cst);
  }
}

void heavy_fence();

}  // namespace pycoll

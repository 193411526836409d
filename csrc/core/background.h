// Threads that move data in the background of one that computes, perhaps on the same core.
#pragma once
#include <atomic>

#include "core/ticks.h"

namespace pycoll {

// Marks this thread as a background thread. `blocked` is nonzero while the program waits for it, and so leaves it the
// core.
void enter_background(const std::atomic<Ticks>* blocked = nullptr);
// Whether this is a background thread. Such a thread sleeps where another would yield, because after a yield it gets
// its core back only at the scheduler's next tick, milliseconds later. A message that passes through bounce buffers
// waits many times.
bool in_background();
// Whether this is a background thread that the program is not waiting for. Its polling then takes time from the
// program.
bool program_computes();

}  // namespace pycoll

// Threads that move data in the background of one that computes, perhaps on the same core.
#pragma once
#include <atomic>

#include "core/ticks.h"

namespace pycoll {

// Makes this thread one of them. blocked: not 0 while the program waits for this thread, and so leaves it the core.
void enter_background(const std::atomic<Ticks>* blocked = nullptr);
// True on such a thread. It sleeps where another would yield: a thread that gives way gets its core back only at the
// scheduler's next tick, milliseconds later, and a message that passes through bounce buffers waits many times.
bool in_background();
// True on such a thread unless the program waits for it. Whatever it then spends on polling, the program may lack.
bool program_computes();

}  // namespace pycoll

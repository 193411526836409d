// A way from a fiber back to its thread's own stack. CPython takes any other stack for an overflow.
#pragma once
#include <functional>

namespace pycoll {

// Calls the function on that stack, whether or not the caller is on a fiber, and throws what it throws.
void on_thread_stack(const std::function<void()>& function);

}  // namespace pycoll

// A fast path without a Python frame for the most common calls: blocking ones on single host arrays.
#pragma once
#include <pybind11/pybind11.h>

namespace pycoll::bind {

// Binds short_call(method), which wraps the Python method of an operation. The wrapper makes short calls itself, and
// passes all others on. Either way, a collective's invalid arguments raise on all ranks.
void bind_short_call(pybind11::module_& m);

}  // namespace pycoll::bind

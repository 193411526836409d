// The calls that programs make most, blocking ones on single arrays of the host, without the cost of a Python frame.
#pragma once
#include <pybind11/pybind11.h>

namespace pycoll::bind {

// short_call(method): a method that makes such calls itself, and leaves all others to the one it is made of, whose name
// is that of the operation. What is wrong with a collective's arguments is raised on all ranks, in either way.
void bind_short_call(pybind11::module_& m);

}  // namespace pycoll::bind

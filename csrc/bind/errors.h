// Translates C++ exceptions to the classes of pycoll/errors.py, with the same message.
#pragma once
#include <pybind11/pybind11.h>

namespace pycoll::bind {
// Registers the translator. Each extension module has to call this.
void translate_errors();
// Tells the other ranks of the pending Python exception by Communicator._share(), and leaves it set.
void share_error(pybind11::handle communicator);
}  // namespace pycoll::bind

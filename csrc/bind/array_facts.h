// What arrays of other libraries say of themselves: element types by their many names, and the sentences for what they
// are not.
#pragma once
#include <pybind11/pybind11.h>

#include <optional>
#include <string>

#include "core/dtype.h"

namespace pycoll::bind {

namespace py = pybind11;

std::string type_of(py::handle x);

// A struct-module format of one element, its byte order removed.
std::optional<DType> from_format(const char* format, size_t bytes);
std::optional<DType> from_dlpack_type(uint8_t code, uint8_t bits);
// "float32"
std::optional<DType> from_name(const std::string& name);
// For a name that from_name() does not know, float8_e4m3fn for example: unsigned integers of the same width.
std::optional<DType> moved_as(const std::string& name);
// "<f4", of an array interface.
std::optional<DType> from_typestr(const std::string& typestr);

[[noreturn]] void refuse_dtype(const char* operation, py::handle x, const std::string& got);
void want_contiguous(bool contiguous, const char* operation, py::handle x);

}  // namespace pycoll::bind

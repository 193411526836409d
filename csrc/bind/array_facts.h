// Translates other libraries' names of element types, and raises the errors for arrays that are not supported.
#pragma once
#include <pybind11/pybind11.h>

#include <optional>
#include <string>

#include "core/dtype.h"

namespace pycoll::bind {

namespace py = pybind11;

std::string type_of(py::handle x);

// Parses the struct-module format of one element, without its byte order.
std::optional<DType> from_format(const char* format, size_t bytes);
std::optional<DType> from_dlpack_type(uint8_t code, uint8_t bits);
// Parses a name such as "float32".
std::optional<DType> from_name(const std::string& name);
// Returns the unsigned type of the same width for a name that from_name() does not know, such as float8_e4m3fn.
std::optional<DType> moved_as(const std::string& name);
// Parses an array interface's typestr, such as "<f4".
std::optional<DType> from_typestr(const std::string& typestr);

[[noreturn]] void refuse_dtype(const char* operation, py::handle x, const std::string& got);
void want_contiguous(bool contiguous, const char* operation, py::handle x);

}  // namespace pycoll::bind

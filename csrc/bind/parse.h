// Parsers of Python arguments. Each throws InvalidArgument for an invalid value.
#pragma once
#include <pybind11/pybind11.h>

#include <string_view>
#include <utility>

#include "algo/select.h"
#include "core/op.h"

namespace pycoll::bind {

inline std::string_view text_of(pybind11::handle x, const char* what) {
  Py_ssize_t bytes = 0;
  const char* const text = PyUnicode_Check(x.ptr()) ? PyUnicode_AsUTF8AndSize(x.ptr(), &bytes) : nullptr;
  PYCOLL_CHECK(text, what, " is ", std::string(pybind11::repr(x)), ", wanted a name");
  return {text, size_t(bytes)};
}

// Converts a Python number. `what` names the argument in errors, such as "timeout".
inline double number(pybind11::handle x, std::string_view operation, const char* what) {
  const double value = PyFloat_AsDouble(x.ptr());
  if (value != -1 || !PyErr_Occurred()) return value;
  PyErr_Clear();
  throw InvalidArgument(concat(operation, ": ", what, " is ", std::string(pybind11::repr(x)), ", wanted a number"));
}

inline double seconds(pybind11::handle x, std::string_view operation) {
  const double value = number(x, operation, "timeout");
  PYCOLL_CHECK(value > 0, operation, ": timeout is ", value, " s, wanted more than 0");
  return value;
}

// Converts a Python integer that must fit into Integer.
template <class Integer>
Integer whole(pybind11::handle x, std::string_view operation, std::string_view what) {
  const auto index = pybind11::reinterpret_steal<pybind11::object>(PyNumber_Index(x.ptr()));
  const long long value = index ? PyLong_AsLongLong(index.ptr()) : 0;
  const bool fits = !PyErr_Occurred() && std::in_range<Integer>(value);
  PyErr_Clear();
  PYCOLL_CHECK(fits, operation, ": ", what, " is ", std::string(pybind11::repr(x)), ", wanted a whole number",
               std::is_unsigned_v<Integer> ? " of at least 0" : "");
  return Integer(value);
}

inline ReduceOp parse_op(pybind11::handle x) {
  const std::string_view name = text_of(x, "op");
  for (int i = 0; i < kReduceOps; ++i)
    if (name_of(ReduceOp(i)) == name) return ReduceOp(i);
  throw InvalidArgument(concat("op is \"", name, "\", wanted sum, avg, min, max, prod, and, or, xor or premul_sum"));
}

inline Algo parse_algo(pybind11::handle x) {
  return x.is_none() ? Algo::automatic : algo::parse_algo(text_of(x, "algo"));
}

inline Kind parse_kind(std::string_view name) {
  for (int i = 0; i < kKinds; ++i)
    if (name_of(Kind(i)) == name) return Kind(i);
  throw InvalidArgument(concat("got operation \"", name, "\", wanted a collective such as allreduce"));
}

}  // namespace pycoll::bind

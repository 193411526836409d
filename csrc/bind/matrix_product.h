// Checks the shapes of add_product()'s arguments, for arrays of the host and of a device.
#pragma once
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <array>

#include "core/error.h"
#include "kernels/rotation.h"

namespace pycoll::bind {

// Returns the product's dimensions. The caller fills in the addresses.
inline kernels::MatrixProduct product_of(pybind11::handle out, pybind11::handle a, pybind11::handle b,
                                         bool is_transposed) {
  const auto shape_of = [](pybind11::handle x) { return x.attr("shape").cast<std::array<uint64_t, 2>>(); };
  const auto [rows, columns] = shape_of(out);
  const auto left = shape_of(a), right = shape_of(b);
  PYCOLL_CHECK(left[is_transposed] == rows && left[!is_transposed] == right[0] && right[1] == columns,
               "add_product: got factors of ", left[is_transposed], " x ", left[!is_transposed], " and ", right[0],
               " x ", right[1], " for a result of ", rows, " x ", columns);
  return {nullptr, nullptr, nullptr, rows, right[0], columns, is_transposed};
}

}  // namespace pycoll::bind

#include <pybind11/stl.h>

#include "algo/registry.h"
#include "bind/bind.h"
#include "bind/parse.h"
#include "kernels/checksum.h"
#include "kernels/simd.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

uint64_t checksum(const py::buffer& bytes) {
  const py::buffer_info info = bytes.request();
  PYCOLL_CHECK(info.itemsize == 1 && info.ndim == 1 && (info.size < 2 || info.strides[0] == 1),
               "checksum: wanted bytes side by side");
  const py::gil_scoped_release unlocked;
  return kernels::checksum64({static_cast<const std::byte*>(info.ptr), size_t(info.size)});
}

// Without nccl, which only arrays on devices have.
py::list algorithm_names(const std::string& name) {
  const Kind kind = parse_kind(name);
  py::list names;
  for (const algo::Algorithm& row : algo::algorithms())
    if (row.kind == kind && row.algo != Algo::nccl) names.append(row.name);
  return names;
}

py::list algorithm_rows() {
  py::list rows;
  for (const algo::Algorithm& row : algo::algorithms())
    rows.append(py::make_tuple(row.name, name_of(row.kind), row.two_levels, row.uniform));
  return rows;
}

}  // namespace

void bind_kernels(py::module_& m) {
  m.def("simd", [] { return std::string(kernels::simd()); }, "The instruction set of the kernels in use.");
  m.def("select_simd", &kernels::select_simd, py::arg("name"), "Another one from now on, to compare them.");
  m.def("checksum", &checksum, py::arg("bytes"), "64 bits, the same for the same bytes on any machine.");
  m.def("algorithms", &algorithm_names, py::arg("kind"));
  m.def("algorithm_rows", &algorithm_rows, "The registry, as (name, collective, two_levels, uniform).");
}

}  // namespace pycoll::bind

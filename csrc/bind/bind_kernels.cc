#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include "algo/registry.h"
#include "bind/bind.h"
#include "bind/matrix_product.h"
#include "bind/parse.h"
#include "core/codec_threads.h"
#include "core/cuda_context.h"
#include "kernels/checksum.h"
#include "kernels/delta.h"
#include "kernels/simd.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

Bytes contiguous_bytes(const py::buffer_info& info, const char* operation) {
  PYCOLL_CHECK(info.itemsize == 1 && info.ndim == 1 && (info.size < 2 || info.strides[0] == 1), operation,
               ": wanted bytes side by side");
  return {static_cast<std::byte*>(info.ptr), size_t(info.size)};
}

template <uint64_t (*hash)(ConstBytes)>
uint64_t checksum(const py::buffer& bytes) {
  const py::buffer_info info = bytes.request();
  const py::gil_scoped_release unlocked;
  return hash(contiguous_bytes(info, "checksum"));
}

std::optional<size_t> encode_delta(const py::buffer& base, const py::buffer& next, size_t width,
                                   const py::buffer& patch) {
  const py::buffer_info from = base.request(true), to = next.request(), out = patch.request(true);
  const py::gil_scoped_release unlocked;
  return kernels::encode_delta(contiguous_bytes(from, "delta"), contiguous_bytes(to, "delta"), width,
                               contiguous_bytes(out, "delta"));
}

bool apply_delta(const py::buffer& base, const py::buffer& patch, size_t width, int sign) {
  const py::buffer_info out = base.request(true), in = patch.request();
  const py::gil_scoped_release unlocked;
  return kernels::apply_delta(contiguous_bytes(out, "delta"), contiguous_bytes(in, "delta"), width, sign);
}

using Matrix = py::array_t<float, py::array::c_style>;

void add_product(Matrix out, const Matrix& a, const Matrix& b, bool is_transposed) {
  kernels::MatrixProduct product = product_of(out, a, b, is_transposed);
  product.out = out.mutable_data(), product.a = a.data(), product.b = b.data();
  const py::gil_scoped_release unlocked;
  kernels::add_product(product);
}

py::tuple find_reflections(const Matrix& sketch) {
  PYCOLL_CHECK(sketch.ndim() == 2 && sketch.shape(1) <= sketch.shape(0), "find_reflections: wanted a tall matrix");
  const py::ssize_t size = sketch.shape(0), count = sketch.shape(1);
  Matrix v({size, count}), w({size, count}), norms(count);
  py::array_t<int64_t> pivots(count);
  const kernels::Reflections out{v.mutable_data(), w.mutable_data(), norms.mutable_data(), pivots.mutable_data()};
  kernels::find_reflections(sketch.data(), size_t(size), size_t(count), out);
  return py::make_tuple(v, w, norms, pivots);
}

// Returns a collective's algorithms, without nccl and mpi, which only some arrays and jobs have.
py::list algorithm_names(const std::string& name) {
  const Kind kind = parse_kind(name);
  py::list names;
  for (const algo::Algorithm& row : algo::algorithms())
    if (row.kind == kind && row.algo != Algo::nccl && row.algo != Algo::mpi) names.append(row.name);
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
  m.def("simd", [] { return std::string(kernels::simd()); }, "Returns the instruction set of the kernels in use.");
  m.def("select_simd", &kernels::select_simd, py::arg("name"),
        "Switches the kernels to the named instruction set, so that the sets can be compared.");
  py::class_<CudaContext>(m, "CudaContext").def(py::init()).def("enter", &CudaContext::enter);
  m.def("codec_threads", &codec_threads);
  m.def("set_codec_threads", &set_codec_threads, py::arg("threads"));
  m.def("checksum", &checksum<kernels::checksum64>, py::arg("bytes"),
        "Returns a 64-bit checksum that is the same on every machine.");
  m.def("encode_delta", &encode_delta, py::arg("base"), py::arg("next"), py::arg("width"), py::arg("patch"));
  m.def("apply_delta", &apply_delta, py::arg("base"), py::arg("patch"), py::arg("width"), py::arg("sign"));
  m.def("block_digest", &checksum<kernels::block_digest>, py::arg("bytes"));
  m.def("add_product", &add_product, py::arg("out").noconvert(), py::arg("a"), py::arg("b"), py::arg("is_transposed"));
  m.def("find_reflections", &find_reflections, py::arg("sketch"));
  m.def("algorithms", &algorithm_names, py::arg("kind"));
  m.def("algorithm_rows", &algorithm_rows,
        "Returns the registered algorithms, each as (name, collective, two_levels, uniform).");
}

}  // namespace pycoll::bind

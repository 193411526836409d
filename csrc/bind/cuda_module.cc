// Python module _cuda: the reduce kernels on addresses of device memory, and encoders and decoders on CUDA arrays.
// Importable without a driver; calls then raise DeviceError.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <string_view>
#include <vector>

#include "bind/cuda_codec.h"
#include "bind/errors.h"
#include "codec/device_codec_cuda.h"
#include "core/device_stream.h"
#include "core/error.h"
#include "device/runtime_cuda.h"
#include "kernels/device/capability_cuda.h"
#include "kernels/device/reduce_cuda.h"

namespace py = pybind11;
using namespace pycoll;

namespace {

// Returns the value that is called `name`, in an enumeration of `count` values.
template <class Enum>
Enum named(std::string_view name, int count, const char* what) {
  for (int i = 0; i < count; ++i) {
    if (name_of(Enum(i)) == name) return Enum(i);
  }
  throw InvalidArgument(concat("cuda: got ", what, " '", name, "'"));
}

std::byte* memory_at(uintptr_t address) {
  return reinterpret_cast<std::byte*>(address);
}

void reduce_all(uintptr_t dst, const std::vector<uintptr_t>& srcs, size_t count, std::string_view dtype,
                std::string_view op, int divisor, uintptr_t stream) {
  const Buffer out{memory_at(dst), count, named<DType>(dtype, kDTypes, "dtype")};
  const auto operation = named<ReduceOp>(op, kReduceOps, "op");
  std::vector<const std::byte*> sources;
  for (const uintptr_t src : srcs) sources.push_back(memory_at(src));
  const py::gil_scoped_release unlocked;
  const OnDevice on(cuda_runtime().owner(out.data));
  kernels::cuda::reduce_all(out, sources, operation, divisor, memory_at(stream));
}

}  // namespace

PYBIND11_MODULE(_cuda, module) {
  module.doc() =
      "Kernels on a CUDA device. reduce_all takes addresses as integers, as from tensor.data_ptr(), and dtype names "
      "such as f32, bf16, i64; the other functions take arrays with a __cuda_array_interface__. A call is enqueued on "
      "`stream` (a cudaStream_t, 0 is the default) and returns; those that wait say so.";
  bind::translate_errors();
  set_device_runtime(&cuda_runtime());
  codec::set_chunk_codecs(&codec::cuda_chunk_codecs());
  codec::set_device_codecs(&codec::cuda_codecs());
  module.attr("RUNTIME_VERSION") = kernels::cuda::runtime_version();
  module.def("device_count", &kernels::cuda::device_count,
             "Returns the number of visible CUDA devices. Raises DeviceError, naming what is missing, if there is no "
             "driver or no device.");
  module.def("describe_device", &kernels::cuda::describe_device, py::arg("device"),
             "Returns a sentence with the device's name and compute capability.");
  module.def("why_no_kernels", &kernels::cuda::why_no_kernels, py::arg("device"),
             "Returns an explanation if the device is too old for the kernels, and otherwise an empty string.");
  module.def("reduce_all", &reduce_all, py::arg("dst"), py::arg("srcs"), py::arg("count"), py::arg("dtype"),
             py::arg("op") = "sum", py::arg("divisor") = 1, py::arg("stream") = 0,
             "Computes dst[i] = (srcs[0][i] op srcs[1][i] op ...) / divisor, rounded once; dst may be one of srcs.");
  bind::bind_cuda_codec(module);
}

#include "bind/cuda_codec.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <optional>

#include "bind/cuda_array.h"
#include "bind/matrix_product.h"
#include "codec/codec_cuda.h"
#include "kernels/device/rotation_cuda.h"
#include "kernels/device/topk_cuda.h"

namespace pycoll::bind {
namespace {

namespace cuda = codec::cuda;
using codec::Codec;
using Object = const py::object&;

void* stream_at(uintptr_t handle) {
  return reinterpret_cast<void*>(handle);
}

std::optional<CudaArray> residual_of(Object residual, const CudaArray& x) {
  if (residual.is_none()) return {};
  const CudaArray kept(residual, "residual", "<f4", Access::write);
  PYCOLL_CHECK(kept.count == x.count, "cuda: residual has ", kept.count, " elements, x has ", x.count);
  return kept;
}

std::optional<size_t> encode(const Codec& codec, Object in, Object out, Object residual,
                             const codec::EncodeContext& moment, uintptr_t stream) {
  const CudaArray x(in, "x", "<f4", Access::read), wire(out, "wire", "|u1", Access::write);
  const auto lost = residual_of(residual, x);
  const size_t most = codec.most_bytes(x.count);
  PYCOLL_CHECK(wire.count >= most, "cuda: wire has ", wire.count, " bytes, wanted ", most);
  const Device device = device_of({&wire, &x, lost ? &*lost : &x});
  const py::gil_scoped_release unlocked;
  const OnDevice on(device);
  return cuda::encode(codec, {x.floats(), x.count}, lost ? lost->floats() : nullptr, moment, {wire.data, wire.count},
                      stream_at(stream));
}

using Decode = decltype(cuda::decode_into);
void decode(Decode body, Object to, Object from, uintptr_t stream) {
  const CudaArray out(to, "out", "<f4", Access::write), wire(from, "wire", "|u1", Access::read);
  const Device device = device_of({&wire, &out});
  const py::gil_scoped_release unlocked;
  const OnDevice on(device);
  body({out.floats(), out.count}, {wire.data, wire.count}, stream_at(stream));
}

py::bytes header(Object from, uintptr_t stream) {
  const CudaArray wire(from, "wire", "|u1", Access::read);
  const Device device = device_of({&wire});
  codec::WireHeader header;
  {
    const py::gil_scoped_release unlocked;
    const OnDevice on(device);
    header = cuda::header_of({wire.data, wire.count}, stream_at(stream));
  }
  return {reinterpret_cast<const char*>(&header), sizeof(header)};
}

size_t check(Object from, uintptr_t stream) {
  const CudaArray wire(from, "wire", "|u1", Access::read);
  const Device device = device_of({&wire});
  const py::gil_scoped_release unlocked;
  const OnDevice on(device);
  return cuda::check({wire.data, wire.count}, stream_at(stream));
}

size_t select_topk(Object in, size_t k, Object indices, Object values, Object keep, Object residual, uintptr_t stream) {
  const CudaArray x(in, "x", "<f4", Access::read), index(indices, "index", "<i4", Access::write),
      value(values, "value", "<f4", Access::write), kept(keep, "kept", "<i4", Access::write);
  const size_t entries = std::min(k, x.count);
  PYCOLL_CHECK(index.count >= entries && value.count >= entries, "cuda: index and value have room for ", index.count,
               " and ", value.count, " entries, wanted ", entries);
  PYCOLL_CHECK(kept.count * sizeof(int32_t) >= kernels::cuda::kTopkKeptBytes, "cuda: kept has ", kept.count,
               " elements, wanted 2");
  const auto lost = residual_of(residual, x);
  const Device device = device_of({&x, &index, &value, &kept, lost ? &*lost : &x});
  const py::gil_scoped_release unlocked;
  const OnDevice on(device);
  kernels::cuda::select_topk({x.floats(), lost ? lost->floats() : nullptr, x.count, k}, kept.data,
                             {reinterpret_cast<uint32_t*>(index.data), value.floats()}, stream_at(stream));
  return entries;
}

void add_product(Object out, Object a, Object b, bool is_transposed, uintptr_t stream) {
  const CudaArray to(out, "out", "<f4", Access::write), left(a, "a", "<f4", Access::read),
      right(b, "b", "<f4", Access::read);
  kernels::MatrixProduct product = product_of(out, a, b, is_transposed);
  product.out = to.floats(), product.a = left.floats(), product.b = right.floats();
  const Device device = device_of({&to, &left, &right});
  const py::gil_scoped_release unlocked;
  const OnDevice on(device);
  kernels::cuda::add_product(product, stream_at(stream));
}

void follow(uintptr_t stream, uintptr_t other, Object array) {
  const auto memory = array.attr("__cuda_array_interface__")["data"].cast<py::tuple>();
  const OnDevice on(device_runtime().owner(reinterpret_cast<std::byte*>(memory[0].cast<uintptr_t>())));
  // A graph cannot follow the default stream, so arrays that name no stream must be ready when it is replayed.
  if (!(stream && other) && device_runtime().captured(stream_at(stream | other))) return;
  DeviceEvent event;
  event.record(stream_at(other));
  event.hold_up(stream_at(stream));
}

}  // namespace

void bind_cuda_codec(py::module_& module) {
  py::module_::import("pycoll._core");  // It registers the type of codecs.
  module.def(
      "encode",
      [](const Codec& codec, Object x, Object wire, Object residual, uint64_t step, uint32_t rank, uint64_t index,
         uintptr_t stream) { return encode(codec, x, wire, residual, {step, rank, index}, stream); },
      py::arg("codec"), py::arg("x"), py::arg("wire"), py::arg("residual") = py::none(), py::arg("step") = 0,
      py::arg("rank") = 0, py::arg("index") = 0, py::arg("stream") = 0,
      "Encodes x, or x + residual, into wire (uint8, with room for codec.most_bytes); residual becomes the encoding "
      "error. Returns the encoded size in bytes, or None for inexact top-k, whose size is only in the header.");
  module.def(
      "decode_into", [](Object out, Object wire, uintptr_t stream) { decode(cuda::decode_into, out, wire, stream); },
      py::arg("out"), py::arg("wire"), py::arg("stream") = 0,
      "Decodes wire into out. Waits for the stream, since nothing is written before the wire has been checked.");
  module.def(
      "decode_add", [](Object acc, Object wire, uintptr_t stream) { decode(cuda::decode_add, acc, wire, stream); },
      py::arg("acc"), py::arg("wire"), py::arg("stream") = 0,
      "Decodes wire and adds it to acc. Waits for the stream, like decode_into.");
  module.def("header", &header, py::arg("wire"), py::arg("stream") = 0,
             "Returns the wire's 32-byte header, unchecked. Waits for the stream.");
  module.def("check", &check, py::arg("wire"), py::arg("stream") = 0,
             "Validates a wire and returns its number of elements. Raises TransportError if it is damaged. Waits for "
             "the stream.");
  module.def(
      "select_topk", &select_topk, py::arg("x"), py::arg("k"), py::arg("index"), py::arg("value"), py::arg("kept"),
      py::arg("residual") = py::none(), py::arg("stream") = 0,
      "Writes the k entries of largest magnitude of x, or of x + residual, to index (int32) and value, in ascending "
      "order of their indices. residual becomes x + residual, with 0 for the selected entries. Returns min(k, count). "
      "kept (int32[2]) speeds up the next selection from the same array, and must be zeros before the first one.");
  module.def("add_product", &add_product, py::arg("out"), py::arg("a"), py::arg("b"), py::arg("is_transposed"),
             py::arg("stream") = 0, "Adds a @ b, or a.T @ b, to out. The result is bitwise equal to the CPU kernel's.");
  module.def("follow", &follow, py::arg("stream"), py::arg("other"), py::arg("array"),
             "Makes later work on `stream` wait for the work enqueued on `other` so far. Both streams belong to the "
             "device that holds `array`.");
}

}  // namespace pycoll::bind

// Bodies are device/quantize_body.h's and device/cast_body.h's, which the tests run on the CPU. Compiled with
// -fmad=false, and with CUDA's defaults -ftz=false and -prec-div=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <bit>

#include "core/error.h"
#include "kernels/device/cast_body.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/quantize_body.h"
#include "kernels/device/quantize_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Machine;

void want_aligned(const void* payload, size_t bytes) {
  PYCOLL_CHECK(reinterpret_cast<uintptr_t>(payload) % bytes == 0, "cuda: got a payload that is not aligned to ", bytes,
               " bytes");
}

device::Payload payload_at(const std::byte* data, uint64_t count, uint32_t block) {
  PYCOLL_CHECK(std::has_single_bit(block) && block >= kLeastBlock && block <= kMostBlock, "cuda: block is ", block,
               ", wanted a power of two from ", kLeastBlock, " to ", kMostBlock);
  want_aligned(data, sizeof(float));
  return {const_cast<std::byte*>(data), count, uint32_t(std::countr_zero(block))};
}

device::Array array_of(const float* in, float* residual, size_t count) {
  return {{const_cast<float*>(in), count}, {residual, residual ? count : 0}};
}

template <class Body>
void run(const Body& body, Stream stream) {
  Machine(stream).run(body.blocks(), body);
}

// Zeroes the wire's header for the kernel that writes it.
device::HeaderSlot front_of(const DenseWire& to, Stream stream) {
  want_aligned(to.wire, sizeof(uint32_t));
  Machine(stream).zero(to.wire, sizeof(Header));
  return {reinterpret_cast<uint32_t*>(to.wire), to.header};
}

template <class Sink>
void dequantize(float* out, const Quantized& from, Stream stream) {
  const auto payload = payload_at(from.payload, from.count, from.block);
  device::with_grid(
      from.grid, [&](auto constant) { run(device::Dequantize<constant(), Sink>{payload, {out, from.count}}, stream); });
}

template <ValueFormat format>
device::Numbers<format> numbers_of(const Plain& plain) {
  using Stored = typename device::Written<format>::Stored;
  want_aligned(plain.payload, sizeof(Stored));
  return {reinterpret_cast<Stored*>(plain.payload), plain.count};
}

template <class Sink>
void widen(float* out, const Plain& from, Stream stream) {
  device::with_cast(from.format, [&](auto constant) {
    run(device::Widen<constant(), Sink>{numbers_of<constant()>(from), {out, from.count}}, stream);
  });
}

}  // namespace

void quantize(const Quantizer& quantizer, const DenseWire& to, const float* in, float* residual, Stream stream) {
  const auto payload = payload_at(to.wire + sizeof(Header), to.count, quantizer.block);
  const device::HeaderSlot front = front_of(to, stream);
  device::with_rounding(quantizer, [&](auto grid, auto rounding) {
    using Kernel = device::Quantize<grid(), rounding(), device::Array>;
    run(Kernel{quantizer, array_of(in, residual, to.count), payload, front}, stream);
  });
}

void dequantize(Store store, float* out, const Quantized& from, Stream stream) {
  store == Store::into ? dequantize<device::Into>(out, from, stream) : dequantize<device::Add>(out, from, stream);
}

void narrow(ValueFormat format, const DenseWire& to, const float* in, float* residual, Stream stream) {
  const Plain payload{format, to.wire + sizeof(Header), to.count};
  const device::HeaderSlot front = front_of(to, stream);
  device::with_cast(format, [&](auto constant) {
    using Kernel = device::Narrow<constant(), device::Array>;
    run(Kernel{array_of(in, residual, to.count), numbers_of<constant()>(payload), front}, stream);
  });
}

void narrow(const Plain& to, const float* in, Stream stream) {
  device::with_cast(to.format, [&](auto constant) {
    using Kernel = device::Narrow<constant(), device::Array>;
    run(Kernel{array_of(in, nullptr, to.count), numbers_of<constant()>(to)}, stream);
  });
}

void widen(Store store, float* out, const Plain& from, Stream stream) {
  store == Store::into ? widen<device::Into>(out, from, stream) : widen<device::Add>(out, from, stream);
}

}  // namespace pycoll::kernels::cuda

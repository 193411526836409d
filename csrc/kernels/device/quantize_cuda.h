// Payloads of dense arrays on a CUDA device: the contracts of quantize.h, to the bit.
//
// Arrays and payloads are memory that the current device reaches, payloads aligned to 4 bytes (to 16, they are read
// fastest), those of halves to 2.
// Calls return once they are enqueued on the stream; none waits for the device. They raise DeviceError and
// InvalidArgument.
#pragma once
#include <cstdint>
#include <span>

#include "kernels/device/runtime_cuda.h"
#include "kernels/quantize.h"
#include "kernels/values.h"
#include "kernels/wire_header.h"

namespace pycoll::kernels::cuda {

inline constexpr size_t kMostPeers = 64;

using kernels::Store;

// The destination of an encoder, header included. `header` is complete except for the checksum.
struct DenseWire {
  std::byte* wire;
  Header header;
  size_t count;
};

// Quantizes in, or in + residual where there is one. The residual becomes the quantization error.
void quantize(const Quantizer& quantizer, const DenseWire& to, const float* in, float* residual, Stream stream);
// Casts to f32, f16 or bf16, with the same error feedback as quantize().
void narrow(ValueFormat format, const DenseWire& to, const float* in, float* residual, Stream stream);

// A payload of blocks of a grid.
struct Quantized {
  Grid grid;
  uint32_t block;
  const std::byte* payload;
  size_t count;
};
void dequantize(Store store, float* out, const Quantized& from, Stream stream);

// Numbers without blocks: f32 as they are, f16, bf16.
struct Plain {
  ValueFormat format;
  std::byte* payload;
  size_t count;
};
void narrow(const Plain& to, const float* in, Stream stream);
void widen(Store store, float* out, const Plain& from, Stream stream);

}  // namespace pycoll::kernels::cuda

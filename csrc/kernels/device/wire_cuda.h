// Wires on a CUDA device: headers, what decoders check, and sparse payloads, whose number of entries only the device
// knows. docs/internals/wire.md has the bytes.
//
// Pointers are memory of the current device, wires aligned to 4 bytes. Calls return once they are enqueued on the
// stream, but for check(), which waits for what it finds. They raise DeviceError and InvalidArgument.
#pragma once
#include <cstdint>

#include "kernels/device/quantize_cuda.h"
#include "kernels/topk.h"
#include "kernels/wire_header.h"

namespace pycoll::kernels::cuda {

// An encoder's input, in or in + residual, and its destination. The residual becomes what the payload does not carry.
struct SparseWire {
  const float* in;
  float* residual;
  size_t count;          // below 2^31
  size_t entries;        // the most entries
  ValueFormat format;    // the values' format: f32, f16, bf16, int8 or int4
  Header sparse, dense;  // for a sparse payload, and for a dense one where that is shorter
  std::byte* wire;
};
void encode_topk(const SparseWire& to, Choice choice, Stream stream);
void encode_random(const SparseWire& to, uint64_t seed, uint64_t step, Stream stream);

// A payload of the codecs topk or randomk.
struct SparseFrom {
  const std::byte* payload;
  size_t count, entries;
  ValueFormat format;
};
void decode_topk(Store store, float* out, const SparseFrom& from, Stream stream);
void decode_random(Store store, float* out, const SparseFrom& from, Stream stream);

// The result of checking a payload: its checksum, and the number of invalid scales and misplaced entries.
struct PayloadCheckResult {
  uint32_t checksum, faults;
};
PayloadCheckResult check(const std::byte* payload, uint64_t bytes, uint64_t scales, Stream stream);
PayloadCheckResult check_topk(const SparseFrom& from, Stream stream);

}  // namespace pycoll::kernels::cuda

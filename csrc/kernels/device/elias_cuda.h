// Payloads of elias.h on a CUDA device, to the bit. Pointers and errors are as in wire_cuda.h.
#pragma once
#include "kernels/device/wire_cuda.h"
#include "kernels/elias.h"

namespace pycoll::kernels::cuda {

void encode_elias(const EliasLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream);

// Whether check_elias() finds a fault. Waits for the stream.
bool has_faulty_record(const EliasLayout& layout, const std::byte* payload, Stream stream);

// Decodes a payload. A faulty payload gives wrong numbers, but no access out of bounds.
void decode_elias(Store store, const EliasLayout& layout, float* out, const std::byte* payload, Stream stream);

}  // namespace pycoll::kernels::cuda

// Payloads of tiles on a CUDA device: the contract of tiles.h, to the bit. Pointers and errors are as in wire_cuda.h.
#pragma once
#include "kernels/device/wire_cuda.h"
#include "kernels/tiles.h"

namespace pycoll::kernels::cuda {

void encode_tiles(const TileLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream);

// Whether check_tiles() of tiles.h finds a fault. Waits for the stream.
bool has_faulty_tile(const TileLayout& layout, const std::byte* payload, Stream stream);
// The same without waiting: a fault goes to the verdict.
void check_tiles(const TileLayout& layout, const std::byte* payload, Verdict verdict, Stream stream);

void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload, Stream stream);

}  // namespace pycoll::kernels::cuda

// Payloads of tiles on a CUDA device: the contract of tiles.h, to the bit. Pointers and errors are as in wire_cuda.h.
#pragma once
#include "kernels/device/wire_cuda.h"
#include "kernels/tiles.h"

namespace pycoll::kernels::cuda {

void encode_tiles(const TileLayout& layout, const DenseWire& to, const float* in, float* residual, Stream stream);

// Whether check_tiles() of tiles.h finds a fault. Waits for the stream.
bool has_faulty_tile(const TileLayout& layout, const std::byte* payload, Stream stream);

void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload, Stream stream);

// Sets `out` to the sum of 1 to kMostPeers payloads over a positive `divisor`, as if each were added to zeros by
// decode_tiles() in the order given. It is one launch, which neither allocates nor waits. Payloads have no header, may
// be memory of peers, and may start at any record of a longer payload. They are not checked: a faulty one gives wrong
// numbers, but no access out of bounds.
void sum_tiles(const TileLayout& layout, float* out, std::span<const std::byte* const> payloads, int divisor,
               Stream stream);

}  // namespace pycoll::kernels::cuda

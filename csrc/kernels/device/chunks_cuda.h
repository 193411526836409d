// The codecs of kernels/chunk_codec.h on a CUDA stream. `scratch` is memory of the stream's device.
#pragma once
#include <memory>

#include "kernels/chunk_codec.h"
#include "kernels/device/runtime_cuda.h"
#include "kernels/quantize.h"
#include "kernels/tile_layout.h"
#include "kernels/topk.h"

namespace pycoll::kernels::cuda {

// Returns the codec of a quantizer or a cast. The format determines how.grid.
std::unique_ptr<ChunkCodec> dense_chunk_codec(ValueFormat format, Quantizer quantizer, Stream stream);
std::unique_ptr<ChunkCodec> tile_chunk_codec(const Tiling& tiling, Stream stream);
// Returns the Elias codec, with `words` as in EliasLayout.
std::unique_ptr<ChunkCodec> elias_chunk_codec(uint32_t words, Stream stream);
std::unique_ptr<TopkChunkCodec> topk_chunk_codec(Choice choice, ValueFormat format, Scratch& scratch, Stream stream);
std::unique_ptr<ChunkCodec> random_chunk_codec(uint64_t seed, Stream stream);

// These are the CUDA versions of the functions in codec/chunk_codecs.h.
void sum_in_order(Buffer out, Buffer terms, const SumOrder& order, int divisor, Stream stream);
void rescale(Buffer x, const float* factor, Stream stream);

}  // namespace pycoll::kernels::cuda

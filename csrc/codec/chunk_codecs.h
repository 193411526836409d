// Finds the kernels of kernels/chunk_codec.h for a codec. The module _cuda sets the implementation when it is imported.
#pragma once
#include <memory>
#include <span>

#include "codec/topk.h"
#include "core/scratch.h"
#include "kernels/chunk_codec.h"
#include "kernels/low_rank.h"
#include "kernels/product.h"

namespace pycoll::codec {

// A factory of GPU kernels, whose work goes to the calling thread's stream. `scratch` is memory of its device.
class ChunkCodecs {
 public:
  virtual ~ChunkCodecs() = default;

  // Returns the codec's kernels, or null if it has none.
  virtual std::unique_ptr<kernels::ChunkCodec> find(const Codec& codec, Scratch& scratch) = 0;
  virtual std::unique_ptr<kernels::TopkChunkCodec> top_k(const TopK& codec, Scratch& scratch) = 0;
  // Sums the ranks' terms in the given order. `terms` has an f32 array as long as `out` for each rank, and is
  // overwritten.
  virtual void sum_in_order(Buffer out, Buffer terms, const kernels::SumOrder& order, int divisor) = 0;
  // Multiplies f32 or 16-bit floats by a factor in the device's memory. It costs nothing if that is 1, and 0 clears NaN
  // too.
  virtual void rescale(Buffer x, const float* factor) = 0;
  // These run one step of the low-rank codec, and its products. Unlike the other methods, they take their stream.
  virtual void run_low_rank(kernels::low_rank::Step step, const kernels::low_rank::Bucket& bucket,
                            std::span<const kernels::low_rank::Matrix> matrices, DeviceRuntime::Stream stream) = 0;
  virtual void multiply(std::span<const kernels::Product> products, DeviceRuntime::Stream stream) = 0;
};

// Returns the implementation. Raises DeviceError if none was set.
ChunkCodecs& chunk_codecs();
void set_chunk_codecs(ChunkCodecs* codecs);

}  // namespace pycoll::codec

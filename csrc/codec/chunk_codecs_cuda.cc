#include "codec/blocks.h"
#include "codec/device_codec_cuda.h"
#include "codec/elias.h"
#include "codec/randomk.h"
#include "codec/tiles.h"
#include "kernels/device/chunks_cuda.h"
#include "kernels/device/low_rank_cuda.h"

namespace pycoll::codec {
namespace {

class CudaChunkCodecs final : public ChunkCodecs {
 public:
  std::unique_ptr<kernels::ChunkCodec> find(const Codec& codec, Scratch& scratch) override {
    if (const auto* dense = dynamic_cast<const Dense*>(&codec)) {
      const Blocks blocks = dense->parameters();
      const kernels::Quantizer quantizer{.block = blocks.block, .stochastic = blocks.stochastic, .seed = blocks.seed};
      return kernels::cuda::dense_chunk_codec(blocks.format, quantizer, current_stream());
    }
    if (const auto* tiled = dynamic_cast<const Tiled*>(&codec))
      return kernels::cuda::tile_chunk_codec(tiled->tiling(), current_stream());
    if (const auto* elias = dynamic_cast<const Elias*>(&codec))
      return kernels::cuda::elias_chunk_codec(elias->layout(0).words, current_stream());
    if (const auto* topk = dynamic_cast<const TopK*>(&codec)) return top_k(*topk, scratch);
    if (const auto* random = dynamic_cast<const RandomK*>(&codec); random && random->format() == ValueFormat::f32)
      return kernels::cuda::random_chunk_codec(random->seed(), current_stream());
    return nullptr;
  }

  std::unique_ptr<kernels::TopkChunkCodec> top_k(const TopK& codec, Scratch& scratch) override {
    const auto choice = codec.exact() ? kernels::Choice::exact : kernels::Choice::near;
    return kernels::cuda::topk_chunk_codec(choice, codec.format(), scratch, current_stream());
  }

  void sum_in_order(Buffer out, Buffer terms, const kernels::SumOrder& order, int divisor) override {
    kernels::cuda::sum_in_order(out, terms, order, divisor, current_stream());
  }

  void rescale(Buffer x, const float* factor) override { kernels::cuda::rescale(x, factor, current_stream()); }

  void run_low_rank(kernels::low_rank::Step step, const kernels::low_rank::Bucket& bucket,
                    std::span<const kernels::low_rank::Matrix> matrices, DeviceRuntime::Stream stream) override {
    kernels::cuda::run_low_rank(step, bucket, matrices, stream);
  }
  void multiply(std::span<const kernels::Product> products, DeviceRuntime::Stream stream) override {
    kernels::cuda::multiply(products, stream);
  }
};

}  // namespace

ChunkCodecs& cuda_chunk_codecs() {
  static auto* const codecs = new CudaChunkCodecs;  // Threads may still use it while the process exits.
  return *codecs;
}

}  // namespace pycoll::codec

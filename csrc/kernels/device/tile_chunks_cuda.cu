// Launches the bodies of tiles and int2 for the chunks of all ranks at once.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include "kernels/device/batch.h"
#include "kernels/device/chunks_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/tile_chunks_body.h"
#include "kernels/device/tile_encode_body.h"
#include "kernels/device/tiles_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

class TileChunkCodec final : public ChunkCodec {
 public:
  TileChunkCodec(const Tiling& tiling, Stream stream) : tiling_(tiling), stream_(stream), machine_(stream) {}

  size_t payload_bytes(const Chunk& chunk) const override { return layout_of(chunk).bytes(); }
  void encode(const Encoding& what, const Chunks& to) override {
    tiling_.entries ? encode_by<device::EncodeTiles>(what, to) : encode_by<device::EncodeInt2>(what, to, what.rule);
  }
  void decode(Buffer out, const Chunks& from) override {
    tiling_.entries ? decode_by<device::DecodeTiles>(out, from) : decode_by<device::DecodeInt2>(out, from);
  }
  void sum(const Sum& what, const Chunks& from) override {
    const TileLayout layout = layout_of(from.of[0]);
    if (what.own.data) {
      const device::SumTileChunks body{layout, from, floats(what.own), what.residual, floats(what.out), what.divisor};
      return machine_.run(blocks_of(from.of[0]), body);
    }
    const std::byte* payloads[Chunks::kMost];
    for (size_t rank = 0; rank < from.size; ++rank) payloads[rank] = from.of[rank].payload;
    sum_tiles(layout, floats(what.out), {payloads, from.size}, what.divisor, stream_);
  }

 private:
  static float* floats(ConstBuffer x) { return reinterpret_cast<float*>(const_cast<std::byte*>(x.data)); }
  TileLayout layout_of(const Chunk& chunk) const { return {tiling_, chunk.count}; }
  uint64_t blocks_of(const Chunk& chunk) const {
    const uint64_t step = device::elements_per_block(layout_of(chunk));
    return (chunk.count + step - 1) / step;
  }

  template <class Body, class... Rule>
  void encode_by(const Encoding& what, const Chunks& to, const Rule&... rule) {
    device::Batch<Body> batch;
    for (const Chunk& chunk : to) {
      float* const residual = what.residual ? what.residual + chunk.begin : nullptr;
      const auto payload = reinterpret_cast<decltype(Body::payload)>(chunk.payload);
      batch.add(blocks_of(chunk), {layout_of(chunk), {floats(what.in) + chunk.begin, residual}, payload, rule...});
    }
    batch.launch(machine_);
  }
  template <class Body>
  void decode_by(Buffer out, const Chunks& from) {
    device::Batch<Body> batch;
    for (const Chunk& chunk : from)
      batch.add(blocks_of(chunk), {layout_of(chunk), chunk.payload, floats(out) + chunk.begin, Store::into});
    batch.launch(machine_);
  }

  const Tiling tiling_;
  const Stream stream_;
  device::Machine machine_;
};

}  // namespace

std::unique_ptr<ChunkCodec> tile_chunk_codec(const Tiling& tiling, Stream stream) {
  return std::make_unique<TileChunkCodec>(tiling, stream);
}

}  // namespace pycoll::kernels::cuda

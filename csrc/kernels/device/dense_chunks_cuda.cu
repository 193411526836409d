// Launches the bodies of device/dense_chunks_body.h.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include <bit>

#include "kernels/device/chunks_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/dense_chunks_body.h"

namespace pycoll::kernels::cuda {
namespace {

using device::FloatArray, device::kTile;

class DenseChunkCodec final : public ChunkCodec {
 public:
  DenseChunkCodec(ValueFormat format, const Quantizer& quantizer, Stream stream)
      : how_(quantizer), reader_{format, uint32_t(std::countr_zero(quantizer.block))}, machine_(stream) {
    static_assert(int(ValueFormat::bit) - int(ValueFormat::int8) == int(Grid::bit));
    if (has_blocks()) how_.grid = Grid(int(format) - int(ValueFormat::int8));
  }

  bool is_fused() const override { return true; }
  bool uses_inboxes() const override { return true; }
  size_t payload_bytes(const Chunk& chunk) const override {
    return has_blocks() ? quantized_bytes(how_.grid, how_.block, chunk.count)
                        : values_bytes(reader_.format, chunk.count);
  }

  void encode(const Encoding& what, const Chunks& to) override {
    if (!has_blocks())
      return device::with_cast(reader_.format, [&](auto format) { encode_by<device::NarrowTile<format()>>(what, to); });
    device::with_rounding(
        how_, [&](auto grid, auto rounding) { encode_by<device::QuantizeTile<grid(), rounding()>>(what, to); });
  }
  void sum(const Sum& what, const Chunks& from) override {
    const device::FloatSource own{FloatArray::of(what.own), what.residual, 1};
    machine_.run(tiles_of(from, kTile), device::SumChunks{reader_, from, own, FloatArray::of(what.out), what.divisor});
  }
  void decode(Buffer out, const Chunks& from) override {
    machine_.run(from.size * tiles_of(from, kTile), device::DecodeChunks{reader_, from, FloatArray::of(out)});
  }

 private:
  bool has_blocks() const { return reader_.format >= ValueFormat::int8; }
  static uint32_t tiles_of(const Chunks& chunks, uint64_t tile) {
    return uint32_t((chunks.longest() + tile - 1) / tile);
  }

  // A rank without chunks still launches one block, for the barrier.
  template <class Encoder>
  void encode_by(const Encoding& what, const Chunks& to) {
    Quantizer quantizer = how_;
    quantizer.step = what.step, quantizer.index = what.index, quantizer.stream = what.stream;
    const uint32_t tiles = tiles_of(to, quantizer.grid == Grid::bit ? device::bit_tile(reader_.log_block) : kTile);
    const device::FloatSource from{FloatArray::of(what.in), what.residual, what.weight, what.rule};
    const DeviceExchange exchange{.meeting = what.barrier, .closes = true};
    machine_.run(device::blocks_for_tiles(to.size * tiles),
                 device::EncodeChunks<Encoder>{quantizer, from, to, reader_.log_block, tiles, exchange});
  }

  Quantizer how_;
  const device::PayloadReader reader_;
  device::Machine machine_;
};

}  // namespace

std::unique_ptr<ChunkCodec> dense_chunk_codec(ValueFormat format, Quantizer quantizer, Stream stream) {
  return std::make_unique<DenseChunkCodec>(format, quantizer, stream);
}

void rescale(Buffer x, const float* factor, Stream stream) {
  device::Machine machine(stream);
  machine.run(device::blocks_for(machine, x.count), device::Rescale{FloatArray::of(x), factor});
}

void sum_in_order(Buffer out, Buffer terms, const SumOrder& order, int divisor, Stream stream) {
  device::Machine machine(stream);
  const device::Floats sums{reinterpret_cast<float*>(out.data), out.count};
  machine.run(device::blocks_for(machine, out.count),
              device::SumInOrder{order, reinterpret_cast<float*>(terms.data), sums, divisor});
}

}  // namespace pycoll::kernels::cuda

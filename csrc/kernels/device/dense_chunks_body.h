// Encodes, sums and decodes the chunks of quantizers and casts: the contract of kernels/chunk_codec.h.
#pragma once
#include "kernels/chunk_codec.h"
#include "kernels/device/float_array.h"
#include "kernels/device/meeting.h"
#include "kernels/device/quantize_body.h"

namespace pycoll::kernels::device {
namespace {

// Returns the offset of the half of an inbox that is written before barrier `number` and read after it, as in
// pipeline_body.h.
PYCOLL_DEVICE uint64_t inbox_half(uint64_t number) {
  return number % 2 * DevicePipeline::kHalfBytes;
}
// Returns the number of the last barrier. Only this device writes the counter, and only once all blocks of a kernel
// have read it.
PYCOLL_DEVICE uint64_t last_barrier(const Chunks& chunks) {
  return chunks.barriers ? *chunks.barriers : 0;
}

template <Grid grid, Rounding rounding>
struct QuantizeTile {
  template <class C>
  PYCOLL_DEVICE static void run(C& on, const Quantizer& quantizer, const FloatSource& from, const Payload& to,
                                uint64_t tile) {
    if constexpr (grid == Grid::bit) {
      quantize_bits(on, from, to, tile);
    } else {
      quantize_tile<grid, rounding>(on, quantizer, from, to, tile);
    }
  }
};

template <ValueFormat format>
struct NarrowTile {
  template <class C>
  PYCOLL_DEVICE static void run(C& on, const Quantizer&, const FloatSource& from, const Payload& to, uint64_t tile) {
    narrow_tile<format>(on, from, {reinterpret_cast<typename Written<format>::Stored*>(to.data), to.count}, tile);
  }
};

// Encodes all chunks. Consecutive blocks take different chunks, so that all links are busy. Only the last block waits
// in the barrier, so the grid may be larger than the device.
template <class Encoder>
struct EncodeChunks {
  Quantizer quantizer;
  FloatSource from;
  Chunks to;
  uint32_t log_block, tiles;  // `tiles` counts those of the longest chunk.
  DeviceExchange exchange;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const uint64_t barrier = last_barrier(to), half = to.barriers ? inbox_half(barrier + 1) : 0;
    const uint32_t chunks = uint32_t(to.size);
    for (uint32_t i = on.block(); i < chunks * tiles; i += on.blocks()) {
      const Chunk chunk = to.of[i % chunks];
      Quantizer of_chunk = quantizer;
      of_chunk.index += chunk.begin;
      const Payload payload{chunk.payload + half, chunk.count, log_block};
      Encoder::run(on, of_chunk, from.slice(chunk.begin, chunk.count), payload, i / chunks);
    }
    leave(on, exchange, {barrier, 0});
  }
};

// Reads payloads of any format, which it chooses once per tile.
struct PayloadReader {
  ValueFormat format;
  uint32_t log_block;

  PYCOLL_DEVICE void load(std::byte* data, uint64_t count, uint64_t first, Packs<float>& x) const {
    const Payload payload{data, count, log_block};
    switch (format) {
      case ValueFormat::int8: return dequantize<Grid::int8>(payload, first, x);
      case ValueFormat::int4: return dequantize<Grid::int4>(payload, first, x);
      case ValueFormat::e4m3: return dequantize<Grid::e4m3>(payload, first, x);
      case ValueFormat::e5m2: return dequantize<Grid::e5m2>(payload, first, x);
      case ValueFormat::bit: return dequantize<Grid::bit>(payload, first, x);
      default: return FloatArray{data, count, format}.load(first, x);
    }
  }

 private:
  template <Grid grid>
  PYCOLL_DEVICE static void dequantize(const Payload& payload, uint64_t first, Packs<float>& x) {
    const ScaledCodes coded = load_codes<CodesOf<grid>::width>(payload, first);
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) decode<CodesOf<grid>>(coded.codes[r], coded.scale[r], x[r]);
  }
};

// The fused sum: a block reads one tile of every rank's payload by decode(payload, x), and keeps the sum in registers.
template <class C, class Decode>
PYCOLL_DEVICE PYCOLL_IN_PLACE void sum_tile(C& on, const Chunks& from, const FloatSource& own, const FloatArray& out,
                                            int divisor, const Decode& decode) {
  const uint64_t first = first_element(on, on.block());
  Packs<float> sum = {};
  PYCOLL_NO_UNROLL
  for (uint32_t rank = 0; rank < from.size; ++rank) {
    Packs<float> x;
    std::byte* const payload = from.of[rank].payload;
    payload ? decode(payload, x) : own.load_for(on, kSpan, first, x);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) sum[i / kPack][i % kPack] += x[i / kPack][i % kPack];
  }
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i) {
    float& x = sum[i / kPack][i % kPack];
    x = canonical(divisor == 1 ? x : x / float(divisor));
  }
  out.store(first, sum);
  const Packs<float> zeros = {};
  if (own.feeds()) own.lose(first, zeros);
}

struct SumChunks {
  PayloadReader reader;
  Chunks from;
  FloatSource own;
  FloatArray out;
  int divisor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const uint64_t first = first_element(on, on.block()), half = inbox_half(last_barrier(from));
    sum_tile(on, from, own, out, divisor, [&](std::byte* payload, Packs<float>& x) PYCOLL_IN_PLACE {
      reader.load(payload + half, out.count, first, x);
    });
  }
};

// Multiplies an array by a factor that only the device knows. With a factor of 1 it touches no element, and 0 also
// clears those that are not finite.
struct Rescale {
  FloatArray x;
  const float* factor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const float by = *factor;
    for (uint64_t tile = on.block(); by != 1 && tile * kTile < x.count; tile += on.blocks()) {
      Packs<float> values;
      x.load(first_element(on, tile), values);
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i)
        values[i / kPack][i % kPack] = kept_of(values[i / kPack][i % kPack], by);
      x.store(first_element(on, tile), values);
    }
  }
};

// A block decodes one tile of one chunk.
struct DecodeChunks {
  PayloadReader reader;
  Chunks from;
  FloatArray out;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const Chunk chunk = from.of[on.block() % uint32_t(from.size)];
    const uint64_t first = first_element(on, on.block() / uint32_t(from.size));
    Packs<float> x;
    reader.load(chunk.payload + inbox_half(last_barrier(from)), chunk.count, first, x);
    if (reader.format != ValueFormat::f32) {  // An identity keeps the bits of a NaN.
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) x[i / kPack][i % kPack] = canonical(x[i / kPack][i % kPack]);
    }
    out.slice(chunk.begin, chunk.count).store(first, x);
  }
};

// Sums the ranks' terms in a given order. `terms` has an array as long as `out` for each rank.
struct SumInOrder {
  SumOrder order;
  float* terms;
  Floats out;
  int divisor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    share(on, out.count, [&](uint64_t i) PYCOLL_IN_PLACE {
      for (uint32_t s = 0; s < order.size; ++s)
        terms[order.steps[s].to * out.count + i] += terms[order.steps[s].from * out.count + i];
      out.data[i] = canonical(terms[order.root * out.count + i] / float(divisor));
    });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

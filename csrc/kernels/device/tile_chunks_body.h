// An owner's sum of tile or int2 payloads in a reduce-scatter, where its own term is not encoded.
#pragma once
#include "kernels/chunk_codec.h"
#include "kernels/device/sources.h"
#include "kernels/device/tile_decode_body.h"

namespace pycoll::kernels::device {
namespace {

// Returns the elements of a block in the tile kernels: a tile with positions, or kTile elements without.
PYCOLL_ANYWHERE constexpr uint32_t elements_per_block(const TileLayout& layout) {
  return layout.whole.mark_bits ? layout.whole.length : kTile;
}

struct SumTileChunks {
  TileLayout layout;
  Chunks from;
  float *own, *residual, *out;  // The residual may be null.
  int divisor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    TileSums& sums = on.template shared<TileSums>();
    const uint64_t t = on.block(), step = elements_per_block(layout), first = first_element(on, 0);
    const uint64_t begin = t * step, left = elements_of(layout) - begin, length = left < step ? left : step;
    const Array mine{{own + begin, length}, {residual ? residual + begin : nullptr, length}};
    Packs<float> x = {};
    for_held(on, x, [&](float, uint32_t i) { sums.at[i] = 0; });
    PYCOLL_NO_UNROLL
    for (uint32_t rank = 0; rank < from.size; ++rank) {
      const std::byte* const payload = from.of[rank].payload;
      if (payload && layout.whole.mark_bits) {
        // The barrier of stage_record and the one below keep the additions in rank order.
        for_record_entries(on, record_at(layout, t), stage_record(on, layout, payload, t),
                           [&](uint32_t position, float value) { sums.at[position] += value; });
        on.sync();
        continue;
      }
      if (payload) {
        read_int2(layout, payload, begin + first, x, [](float& to, float value) { to = value; });
      } else {
        mine.load(first, x);
      }
      for_held(on, x, [&](float value, uint32_t i) { sums.at[i] += value; });
    }
    for_held(on, x, [&](float& to, uint32_t i) { to = canonical(sums.at[i] / float(divisor)); });
    Floats{out + begin, length}.store(first, x);
    const Packs<float> zeros = {};
    if (mine.feeds()) mine.lose(first, zeros);
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

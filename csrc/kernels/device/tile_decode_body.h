// Checking, decoding and summing of tiles.h on a device. Collectives do not check their payloads, so whatever
// a payload says, decoders stay within it and within their array.
#pragma once
#include "kernels/device/quantize_cuda.h"
#include "kernels/device/share.h"
#include "kernels/device/sinks.h"
#include "kernels/device/tile_records.h"

namespace pycoll::kernels::device {
namespace {

// Checks a payload as check_tiles() does, and sets `is_faulty` to 1 on a fault.
struct CheckTiles {
  TileLayout layout;
  const std::byte* payload;
  uint32_t* is_faulty;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    bool wrong = false;
    if (layout.whole.mark_bits == 0) {
      share(on, layout.tiles(),
            [&](uint64_t t) { wrong |= !is_record_start(int2_record(layout, payload, t).words[0], 2); });
    } else {
      const uint64_t t = on.block();
      const TileRecord record = record_at(layout, t);
      const RecordBits bits = stage_record(on, layout, payload, t);
      if (on.thread() == 0 && record.values) wrong |= !is_record_start(bits.field(0, 32), record.width);
      for_marks(on, record, bits, [&](uint32_t entry, uint32_t mark) {
        const uint32_t position = position_of(record, bits, entry, mark);
        wrong |= position >= record.length;
        // Only entries whose marks are neighbours have the same high bits.
        if (record.low_bits && mark > 0 && bits.bit(record.marks + mark - 1))
          wrong |= position_of(record, bits, entry - 1, mark - 1) >= position;
      });
    }
    if (wrong) *is_faulty = 1;  // All writers store the same word.
  }
};

// Decodes tiles with positions, one per block. The barrier of stage_record orders the zeros before the entries.
struct DecodeTiles {
  TileLayout layout;
  const std::byte* payload;
  float* out;
  Store store;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t t = on.block();
    const TileRecord record = record_at(layout, t);
    const Floats tile{out + t * layout.whole.length, record.length};
    const Packs<float> zeros = {};
    if (store == Store::into) tile.store(first_element(on, 0), zeros);
    for_record_entries(on, record, stage_record(on, layout, payload, t), [&](uint32_t position, float x) {
      store == Store::into ? Into::take(tile.data[position], x) : Add::take(tile.data[position], x);
    });
  }
};

// Decodes int2 tiles, with kTile elements per block.
struct DecodeInt2 {
  TileLayout layout;
  const std::byte* payload;
  float* out;
  Store store;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const Floats all{out, elements_of(layout)};
    const uint64_t first = first_element(on, on.block());
    Packs<float> x = {};
    if (store == Store::add) all.load(first, x);
    read_int2(layout, payload, first, x,
              [&](float& to, float value) { store == Store::into ? Into::take(to, value) : Add::take(to, value); });
    all.store(first, x);
  }
};

struct TileSums {
  float at[kMostTile];
};

// Computes out = (0 + payload[0] + payload[1] + ...) / divisor, and writes each element once.
struct SumTiles {
  TileLayout layout;
  const std::byte* payload[cuda::kMostPeers];
  uint32_t peers;
  int32_t divisor;
  float* out;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    const uint64_t count = elements_of(layout), step = layout.whole.mark_bits ? layout.whole.length : kTile;
    const uint64_t t = on.block();
    Packs<float> sum = {};
    if (layout.whole.mark_bits) {
      sum_entries(on, t, sum);
    } else {
      PYCOLL_NO_UNROLL
      for (uint32_t p = 0; p < peers; ++p)
        read_int2(layout, payload[p], first_element(on, t), sum, [](float& to, float x) { to += x; });
    }
    if (divisor != 1) for_held(on, sum, [&](float& x, uint32_t) { x = divide(x, divisor); });
    for_held(on, sum, [](float& x, uint32_t) { x = canonical(x); });
    const uint64_t left = count - t * step;
    Floats{out + t * step, left < step ? left : step}.store(first_element(on, 0), sum);
  }

  // Sums one tile's entries over all peers. The records of as many peers as fit are fetched together, so that their
  // latencies overlap.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void sum_entries(C& on, uint64_t t, Packs<float>& sum) const {
    TileSums& sums = on.template shared<TileSums>();
    uint32_t* const staged = on.template shared<StagedRecords>().words;
    const TileRecord record = record_at(layout, t);
    const uint32_t vectors = vectors_of(record), fit = StagedRecords::kVectors / vectors;
    for_held(on, sum, [&](float, uint32_t i) { sums.at[i] = 0; });
    for (uint32_t first = 0; first < peers; first += fit) {
      const uint32_t batch = peers - first < fit ? peers - first : fit;
      PYCOLL_NO_UNROLL
      for (uint32_t v = on.thread(); v < batch * vectors; v += kThreads) {
        const uint32_t p = v / vectors;
        RecordSource(layout, payload[first + p], t).copy(v % vectors, staged + p * vectors * kPack);
      }
      on.sync();
      PYCOLL_NO_UNROLL
      for (uint32_t p = 0; p < batch; ++p) {
        const RecordBits bits = RecordSource(layout, payload[first + p], t).bits_in(staged + p * vectors * kPack);
        for_record_entries(on, record, bits, [&](uint32_t position, float x) { sums.at[position] += x; });
        on.sync();  // This keeps the additions in rank order.
      }
    }
    for_held(on, sum, [&](float& x, uint32_t i) { x = sums.at[i]; });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

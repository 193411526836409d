// Encoding of tiles.h on a device. A block reads its elements once, into registers, and assembles their records in
// shared memory.
#pragma once
#include <cmath>

#include "kernels/device/bound.h"
#include "kernels/device/sinks.h"
#include "kernels/device/tile_selection.h"
#include "kernels/quantize.h"

namespace pycoll::kernels::device {
namespace {

struct TileSource {
  const float* in;
  float* residual;  // or null

  // Loads this thread's share of `length` elements from `first` on, padded with zeros. `rule` is for a quantizer with
  // blocks of `block` elements.
  template <class C>
  PYCOLL_DEVICE void load(C& on, uint64_t first, uint32_t length, Packs<float>& x, const FeedbackRule& rule = {},
                          uint32_t block = 0) const {
    Floats{const_cast<float*>(in) + first, length}.load(first_element(on, 0), x);
    if (!residual) return;
    Packs<float> kept;
    Floats{residual + first, length}.load(first_element(on, 0), kept);
    bound_residual(on, rule, block, x, kept);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) Add::take(x[i / kPack][i % kPack], kept[i / kPack][i % kPack]);
  }
};

// Sets bits of `words` from bit `first` on. They are 0 before, so an atomic addition serves as an OR.
template <class C>
PYCOLL_DEVICE void put_bits(C& on, uint32_t* words, uint32_t first, uint32_t bits) {
  const uint64_t both = uint64_t(bits) << first % 32;
  if (uint32_t(both)) on.add(words + first / 32, uint32_t(both));
  if (both >> 32) on.add(words + first / 32 + 1, uint32_t(both >> 32));
}

struct Int2Memory {
  float x[kTile];
  float thresholds[kTile / kLeastBlock];
  uint32_t lanes_with_values[kWarps];
  uint32_t records[kTile / kLeastBlock + 2 * kTile / 32];
};

// Encodes int2 tiles, with kTile elements per block. One warp finds the levels of a tile, because the order of its sums
// is fixed.
struct EncodeInt2 {
  TileLayout layout;
  TileSource source;
  uint32_t* payload;  // whole records are whole words, and so is the padded last one
  FeedbackRule rule{};

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    Int2Memory& memory = on.template shared<Int2Memory>();
    const uint64_t first = uint64_t(on.block()) * kTile, left = elements_of(layout) - first;
    const uint32_t count = left < kTile ? uint32_t(left) : kTile;
    const uint32_t words = tile_of(count) * stride() + (count < kTile ? (layout.last.bytes + 3) / 4 : 0);
    Packs<float> x;
    source.load(on, first, count, x, rule, layout.whole.length);
    for_held(on, x, [&](float value, uint32_t i) { memory.x[i] = value; });
    for (uint32_t w = on.thread(); w < words; w += kThreads) memory.records[w] = 0;
    if (const uint32_t lanes = on.ballot(!are_zero(x)); lane(on) == 0) memory.lanes_with_values[warp(on)] = lanes;
    on.sync();
    // The records of zeros are zeros.
    if (on.ballot(memory.lanes_with_values[lane(on) % kWarps] != 0)) encode(on, memory, count, x);
    if (source.residual) Floats{source.residual + first, count}.update(first_element(on, 0), x);
    on.sync();
    uint32_t* const to = payload + uint64_t(on.block()) * tile_of(kTile) * stride();
    for (uint32_t w = on.thread(); w < words; w += kThreads) to[w] = memory.records[w];
  }

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void encode(C& on, Int2Memory& memory, uint32_t count, Packs<float>& x) const {
    for (uint32_t t = warp(on); t * layout.whole.length < count; t += kWarps) {
      const uint32_t length = length_of(t, count);
      const auto at = [&](uint32_t i) { return memory.x[t * layout.whole.length + i]; };
      const float squares = ordered_sum(on, length, [&](uint32_t i) { return at(i) * at(i); });
      const ValueCoder coder = two_levels(on, length, at, sqrtf(squares / float(length)));
      if (lane(on) == 0) memory.records[t * stride()] = coder.start, memory.thresholds[t] = coder.threshold;
    }
    on.sync();
    put_codes(on, memory, count, x);
  }

  PYCOLL_DEVICE uint32_t stride() const { return layout.whole.bytes / 4; }
  PYCOLL_DEVICE uint32_t tile_of(uint32_t i) const { return i >> bits_of(layout.whole.length - 1); }
  PYCOLL_DEVICE uint32_t length_of(uint32_t t, uint32_t count) const {
    return t < tile_of(count) ? layout.whole.length : layout.last.length;
  }

  // Writes the codes, and replaces x by its error. The zeros that pad it have the code 0, and so set no bit.
  template <class C>
  PYCOLL_DEVICE void put_codes(C& on, Int2Memory& memory, uint32_t count, Packs<float>& x) const {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kRows; ++r) {
      const uint32_t i = uint32_t(first_element(on, 0)) + r * kRow, t = tile_of(i), at = i - t * layout.whole.length;
      if (i >= count) continue;
      uint32_t* const record = memory.records + t * stride();
      const ValueCoder coder{2, record[0], memory.thresholds[t]};
      uint32_t signs = 0, classes = 0;
      PYCOLL_UNROLL
      for (uint32_t c = 0; c < kPack; ++c) {
        const uint32_t code = coder.code(x[r][c]);
        signs |= (code & 1) << c, classes |= code >> 1 << c;
        x[r][c] = coder.lost(x[r][c]);
      }
      put_bits(on, record + 1, at, signs);
      put_bits(on, record + 1, length_of(t, count) + at, classes);
    }
  }
};

// A record and its padding in shared memory. Values of 16 and 32 bits are left out, so that more blocks are resident.
struct PackedRecord {
  static constexpr uint32_t kWords = record_of({kMostTile, kMostTile, 8}, kMostTile).bytes / 4 + 1;
  uint32_t words[kWords];
  ValueCoder coder;

  PYCOLL_DEVICE static uint32_t omitted_bits(const TileRecord& record) { return record.width < 16 ? 0 : record.lows; }
};

// Packs the entries into a record. Each entry has a thread, and a ballot gathers 32 bits of a bit string.
template <class C>
PYCOLL_DEVICE void pack_entries(C& on, PackedRecord& to, const TileRecord& record, const TileEntries& entries,
                                uint32_t count) {
  const auto put = [&](uint32_t at, uint32_t bits) {
    put_bits(on, to.words, at - PackedRecord::omitted_bits(record), bits);
  };
  PYCOLL_NO_UNROLL
  for (uint32_t first = warp(on) * kWarp; first < count; first += kThreads) {
    const uint32_t entry = first + lane(on), position = entry < count ? entries.positions[entry] : 0;
    const uint32_t code = entry < count && record.width < 16 ? to.coder.code(entries.values[entry]) : 0;
    if (entry < count) put(record.marks + (record.low_bits ? (position >> record.low_bits) + entry : position), 1);
    if (record.width == 4 || record.width == 8) put(record.values + entry * record.width, code);
    // The strings of signs and classes directly precede those of the low bits. Lane s writes string s.
    const uint32_t coded = record.width == 2 ? 2 : 0, bits = coded ? position << 2 | code : position;
    uint32_t own = 0;
    PYCOLL_NO_UNROLL
    for (uint32_t s = 0; s < coded + record.low_bits; ++s)
      if (const uint32_t string = on.ballot(bits >> s & 1); s == lane(on)) own = string;
    put((coded ? record.values : record.lows) + lane(on) * record.entries + first, own);
  }
}

// Encodes tiles with positions, one per block.
struct EncodeTiles {
  TileLayout layout;
  TileSource source;
  std::byte* payload;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    TileEntries& entries = on.template shared<TileEntries>();
    PackedRecord& packed = on.template shared<PackedRecord>();
    const uint64_t t = on.block(), first = t * layout.whole.length, offset = t * layout.whole.bytes;
    const TileRecord record = record_at(layout, t);
    const uint32_t omitted = PackedRecord::omitted_bits(record) / 8;
    const uint32_t bytes = (t + 1 < layout.tiles() ? record.bytes : uint32_t(layout.bytes() - offset)) - omitted;
    Packs<float> x;
    source.load(on, first, record.length, x);
    for (uint32_t w = on.thread(); 4 * w < bytes; w += kThreads) packed.words[w] = 0;
    const uint32_t count = select_entries(on, entries, x, record.entries);
    if (source.residual) {
      for_held(on, x, [](float& value, uint32_t) { value = finite_or_zero(value); });
      Floats{source.residual + first, record.length}.store(first_element(on, 0), x);
    }
    if (warp(on) == 0) {
      const ValueCoder coder = coder_of_entries(on, record.width, count, [&](uint32_t i) { return entries.values[i]; });
      if (lane(on) == 0) packed.coder = coder, packed.words[0] = coder.start;
    }
    on.sync();
    pack_entries(on, packed, record, entries, count);
    PYCOLL_NO_UNROLL
    for (uint32_t i = on.thread(); source.residual && i < count; i += kThreads)
      source.residual[first + entries.positions[i]] = packed.coder.lost(entries.values[i]);
    PYCOLL_NO_UNROLL
    for (uint32_t b = on.thread(); b < omitted; b += kThreads) {
      const uint32_t i = record.width == 16 ? b / 2 : b / 4;
      payload[offset + b] =
          std::byte(i < count ? packed.coder.code(entries.values[i]) >> (8 * b - i * record.width) : 0);
    }
    on.sync();
    for (uint32_t b = on.thread(); b < bytes; b += kThreads)
      payload[offset + omitted + b] = std::byte(packed.words[b / 4] >> b % 4 * 8);
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

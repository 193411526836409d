// Encoding of tiles.h on a device. A block of threads takes a tile with positions, and selects in shared memory by
// histograms of one byte of the magnitudes after the other. A warp takes a tile that sends every element.
#pragma once
#include <cmath>

#include "kernels/device/tile_values.h"

namespace pycoll::kernels::device {
namespace {

struct TileSource {
  const float* in;
  float* residual;  // or null

  PYCOLL_DEVICE float operator()(uint64_t i) const { return residual ? canonical(in[i] + residual[i]) : in[i]; }
};

struct EncodeInt2 {
  TileLayout layout;
  TileSource x;
  uint32_t* payload;  // whole records are whole words, and so is the padded last one

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t stride = uint64_t(on.blocks()) * kWarps;
    for (uint64_t t = uint64_t(on.block()) * kWarps + warp(on); t < layout.tiles(); t += stride) {
      const uint32_t length = t < layout.whole_tiles ? layout.whole.length : layout.last.length;
      const uint64_t first = t * layout.whole.length;
      const auto at = [&](uint32_t i) { return x(first + i); };
      const float squares = ordered_sum(on, length, [&](uint32_t i) { return at(i) * at(i); });
      const ValueCoder coder = two_levels(on, length, at, sqrtf(squares / float(length)));
      uint32_t* const record = payload + t * (layout.whole.bytes / 4);
      if (lane(on) == 0) record[0] = coder.start;
      for (uint32_t word = 0; word * kWarp < 2 * length; ++word) {
        const uint32_t bit = word * kWarp + lane(on), string = bit >= length;
        const uint32_t bits = on.ballot(bit < 2 * length && coder.code(at(bit - string * length)) >> string & 1);
        if (lane(on) == 0) record[1 + word] = bits;
      }
      // Each lane has voted on all that it read, so the residual may change now.
      for (uint32_t i = lane(on); x.residual && i < length; i += kWarp) x.residual[first + i] = coder.lost(at(i));
    }
  }
};

struct TileMemory {
  float x[kMostTile + kThreads];  // a gap behind each thread's, so that a warp reads different banks
  float values[kMostTile];
  uint16_t positions[kMostTile];
  uint32_t marks[kMostTile / 32];
  uint32_t histogram[kThreads];
  uint32_t threshold, ties, entries;
  ValueCoder coder;

  PYCOLL_DEVICE float& at(uint32_t i) { return x[i + i / kOwned]; }
};

// Finds the k-th largest magnitude, and how many of those equal to it are among the k largest. Before each step,
// `threshold` has its bytes above `shift`, and `ties` counts the wanted ones among those that begin so.
template <class C>
PYCOLL_DEVICE void find_threshold(C& on, TileMemory& tile, const TileRecord& record) {
  uint32_t threshold = 0, ties = record.entries;
  for (int shift = 24; shift >= 0; shift -= 8) {
    tile.histogram[on.thread()] = 0;
    on.sync();
    for (uint32_t i = on.thread(); i < record.length; i += kThreads) {
      const uint32_t size = magnitude_bits(tile.at(i));
      if ((size ^ threshold) >> shift < 256) on.add(&tile.histogram[255 - (size >> shift & 255)], 1);
    }
    on.sync();
    const uint32_t own = tile.histogram[on.thread()], larger = scan_block(on, own) - own;
    if (larger < ties && ties <= larger + own)
      tile.threshold = threshold | (255 - on.thread()) << shift, tile.ties = ties - larger;
    on.sync();
    threshold = tile.threshold, ties = tile.ties;
  }
}

// Lists the entries and sets their marks, which are 0 before.
template <class C>
PYCOLL_DEVICE void list_entries(C& on, TileMemory& tile, const TileRecord& record) {
  const uint32_t threshold = tile.threshold, ties = threshold ? tile.ties : 0, begin = on.thread() * kOwned;
  const uint32_t end = begin + kOwned < record.length ? begin + kOwned : record.length;
  uint32_t own = 0;  // the larger ones in the low half, the equal ones in the high half
  for (uint32_t i = begin; i < end; ++i)
    own += uint32_t(magnitude_bits(tile.at(i)) > threshold) + (uint32_t(magnitude_bits(tile.at(i)) == threshold) << 16);
  const uint32_t before = scan_block(on, own) - own;
  uint32_t equal = before >> 16, entry = (before & 0xffff) + (equal < ties ? equal : ties);
  for (uint32_t i = begin; i < end; ++i) {
    const uint32_t size = magnitude_bits(tile.at(i));
    if (size < threshold || (size == threshold && equal++ >= ties)) continue;
    const uint32_t mark = record.low_bits ? (i >> record.low_bits) + entry : i;
    on.add(&tile.marks[mark / 32], 1u << mark % 32);
    tile.values[entry] = tile.at(i), tile.positions[entry++] = uint16_t(i);
  }
  if (on.thread() == kThreads - 1) tile.entries = entry;
  on.sync();
}

// Bit `bit` of the record, or of the padding behind it.
PYCOLL_DEVICE uint32_t bit_of_record(const TileMemory& tile, const TileRecord& record, uint32_t bit) {
  if (bit < record.values) return tile.coder.start >> bit & 1;
  if (bit >= record.marks) {
    const uint32_t mark = bit - record.marks;
    return mark < record.mark_bits ? tile.marks[mark / 32] >> mark % 32 & 1 : 0;
  }
  const bool low = bit >= record.lows, in_strings = low || record.width == 2;
  const uint32_t at = bit - (low ? record.lows : record.values);
  const uint32_t entry = in_strings ? at % record.entries : at / record.width;
  if (entry >= tile.entries) return 0;
  const uint32_t number = low ? tile.positions[entry] : tile.coder.code(tile.values[entry]);
  return number >> (in_strings ? at / record.entries : at % record.width) & 1;
}

struct EncodeTiles {
  TileLayout layout;
  TileSource x;
  std::byte* payload;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    TileMemory& tile = on.template shared<TileMemory>();
    for (uint64_t t = on.block(); t < layout.tiles(); t += on.blocks()) {
      const TileRecord record = t < layout.whole_tiles ? layout.whole : layout.last;
      const uint64_t first = t * layout.whole.length, offset = t * layout.whole.bytes;
      for (uint32_t i = on.thread(); i < record.length; i += kThreads) {
        tile.at(i) = x(first + i);
        if (x.residual) x.residual[first + i] = finite_or_zero(tile.at(i));
      }
      if (on.thread() < kMostTile / 32) tile.marks[on.thread()] = 0;
      find_threshold(on, tile, record);
      list_entries(on, tile, record);
      if (warp(on) == 0) {
        const auto value = [&](uint32_t i) { return tile.values[i]; };
        const ValueCoder coder = coder_of_entries(on, record.width, tile.entries, value);
        if (lane(on) == 0) tile.coder = coder;
      }
      on.sync();
      for (uint32_t i = on.thread(); x.residual && i < tile.entries; i += kThreads)
        x.residual[first + tile.positions[i]] = tile.coder.lost(tile.values[i]);
      const uint32_t bytes = t + 1 < layout.tiles() ? record.bytes : uint32_t(layout.bytes() - offset);
      for (uint32_t b = on.thread(); b < bytes; b += kThreads) {
        uint32_t byte = 0;
        PYCOLL_NO_UNROLL
        for (uint32_t bit = 0; bit < 8; ++bit) byte |= bit_of_record(tile, record, 8 * b + bit) << bit;
        payload[offset + b] = std::byte(byte);
      }
      on.sync();
    }
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

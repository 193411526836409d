// The layout of a payload of tiles.h, for the host and for a device.
#pragma once
#include <cstdint>

#include "kernels/values.h"

namespace pycoll::kernels {

// Tiles are powers of two between these. Those that send every element may be as short as the blocks of quantize.h.
inline constexpr uint32_t kLeastTile = 64, kMostTile = 4096;

struct Tiling {
  uint32_t tile;     // elements
  uint32_t entries;  // per whole tile; 0 sends every element, without positions, and `width` is 2
  uint32_t width;    // bits of a value: 2, 4, 8, 16 (bf16) or 32 (f32)
};

// The record of one tile. Offsets count bits from its start.
struct TileRecord {
  uint32_t length = 0;   // elements of the tile
  uint32_t entries = 0;  // the entries that it has room for
  uint32_t width = 0;
  uint32_t low_bits = 0;  // low bits per position; 0 if the marks are a bitmap
  uint32_t values = 0, lows = 0, marks = 0;
  uint32_t mark_bits = 0;  // 0: there are no positions
  uint32_t bytes = 0;
};

// Returns the record layout of a tile of 1 to tiling.tile elements.
PYCOLL_ANYWHERE constexpr TileRecord record_of(const Tiling& tiling, uint32_t length) {
  const uint32_t share = (tiling.entries * length + tiling.tile / 2) / tiling.tile;
  TileRecord record{.length = length, .entries = !tiling.entries ? length : share ? share : 1, .width = tiling.width};
  if (tiling.entries && 4 * record.entries >= length) {
    record.mark_bits = length;
  } else if (tiling.entries) {
    while (record.entries << (record.low_bits + 1) <= length) ++record.low_bits;
    record.mark_bits = record.entries + ((length - 1) >> record.low_bits);
  }
  record.values = tiling.width < 16 ? 32 : 0;
  record.lows = record.values + record.entries * tiling.width;
  record.marks = record.lows + record.entries * record.low_bits;
  record.bytes = (record.marks + record.mark_bits + 7) / 8;
  return record;
}

// The layout of the payload for an array of `count` elements.
struct TileLayout {
  uint64_t whole_tiles;
  TileRecord whole, last;  // `last` is empty where no shorter tile follows

  PYCOLL_ANYWHERE constexpr TileLayout(const Tiling& tiling, uint64_t count)
      : whole_tiles(count / tiling.tile),
        whole(record_of(tiling, tiling.tile)),
        last(count % tiling.tile ? record_of(tiling, uint32_t(count % tiling.tile)) : TileRecord{}) {}

  // Returns the layout of `count` of its elements, which begin with a tile, and end with one or with the array.
  constexpr TileLayout of(uint64_t count) const {
    TileLayout part = *this;
    part.whole_tiles = count / whole.length;
    if (count % whole.length == 0) part.last = {};
    return part;
  }
  PYCOLL_ANYWHERE constexpr uint64_t tiles() const { return whole_tiles + (last.length > 0); }
  PYCOLL_ANYWHERE constexpr uint64_t entries() const { return whole_tiles * whole.entries + last.entries; }
  PYCOLL_ANYWHERE constexpr uint64_t record_bytes() const { return whole_tiles * whole.bytes + last.bytes; }
  // Returns the payload's size, padded to a multiple of 4 so that consecutive wires are aligned for a device.
  PYCOLL_ANYWHERE constexpr uint64_t bytes() const { return round_up(record_bytes(), 4); }
};

}  // namespace pycoll::kernels

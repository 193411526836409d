// The bodies behind tiles.h: one table of functions per instruction set.
#pragma once
#include "kernels/tiles.h"

namespace pycoll::kernels {

// Tiles of one length, side by side.
struct TileRun {
  TileRecord record;
  size_t tiles;
};

struct TilesEncoder {
  void (*encode)(const TileRun&, const float* in, float* residual, std::byte* records);
};

struct TilesTable : TilesEncoder {
  TileFault (*check)(const TileRun&, const std::byte* records);
  void (*into)(const TileRun&, float* out, const std::byte* records);
  void (*add)(const TileRun&, float* acc, const std::byte* records);
};

// Null if not compiled in. Whether this processor can run it is the caller's question.
const TilesTable* scalar_tiles_table();
const TilesTable* neon_tiles_table();
const TilesTable* avx2_tiles_table();

// It takes only the tiles that send every element.
const TilesEncoder* avx512_tiles_encoder();

}  // namespace pycoll::kernels

// The bodies behind tiles.h: one table of functions per instruction set.
#pragma once
#include "kernels/tiles.h"

namespace pycoll::kernels {

// A run of consecutive tiles of one length.
struct TileRun {
  TileRecord record;
  size_t tiles;
  // An encoder applies the rule to `bounded` elements. A group can have whole tiles and the last one, of the next run.
  FeedbackRule rule{};
  size_t bounded = 0;
};

struct TilesEncoder {
  void (*encode)(const TileRun&, const float* in, float* residual, std::byte* records);
};

struct TilesTable : TilesEncoder {
  TileFault (*check)(const TileRun&, const std::byte* records);
  void (*into)(const TileRun&, float* out, const std::byte* records);
  void (*add)(const TileRun&, float* acc, const std::byte* records);
};

}  // namespace pycoll::kernels

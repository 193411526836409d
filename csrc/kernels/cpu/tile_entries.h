// The entries of a tile, and the steps of choosing them that tile_select.h and tile_filter.h share.
// In an anonymous namespace, and nothing from std is called, as reduce_body.h says why.
#pragma once
#include "kernels/cpu/quantize_body.h"
#include "kernels/cpu/tile_positions.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

inline constexpr size_t kSpan = 64;  // elements whose bits make a word
inline constexpr size_t kMostWords = kMostTile / kSpan;

using TileValues = float[kMostTile + 2 * kGroup];

// The elements that are sent. A record takes either `chosen`, which has a bit for each element, or `positions`.
struct alignas(64) Entries {
  uint64_t chosen[kMostWords];
  Positions positions;
  TileValues values;
  size_t count;

  void scatter(float* x) const {
#pragma GCC unroll 8
    for (size_t i = 0; i < count; ++i) x[positions[i]] = values[i];
  }
};

// Fetches a line of the next tile into the second-level cache.
template <bool feedback>
struct Prefetcher {
  const float *in, *residual;
  [[gnu::always_inline]] void operator()(size_t line) const {
    __builtin_prefetch(in + line * kLineFloats, 0, 2);
    if constexpr (feedback) __builtin_prefetch(residual + line * kLineFloats, 0, 2);
  }
};

inline constexpr int kFew = 32;  // elements that are quicker to compare than to tell apart by another pass

// Adds 1 to the lanes of `counts` in which a > b.
template <class V>
void count_greater(V& counts, V a, V b) {
  counts = sizeof(V) == 64 ? (a > b ? counts + 1 : counts) : counts - (a > b);
}

template <class V>
int total(V v) {
  return fold<int(sizeof(V) / sizeof(v[0])) / 2>(v, [](V a, V b) { return a + b; });
}

// Roughly log2(count + 4), plus a constant. In the tail of a distribution, it is nearly linear in the bits of a bound.
inline float log_of(int count) {
  return float(as<int32_t>(float(count + 4))) * 0x1p-23f;
}

// The magnitudes above `size` are chosen, and the first `ties` of those that equal it.
struct Cutoff {
  int32_t size;
  int ties;
};

// For at most kFew magnitudes: counts for each how many are larger. `sizes` has room for kFew more.
template <class Isa>
Cutoff cutoff_by_rank(int32_t* sizes, size_t count, int missing) {
  using Sizes = Vector<int32_t, Isa::width>;
  memset(sizes + count, 0, kFew * sizeof(int32_t));
  constexpr size_t vectors = kFew / kLanes<Isa>;
  constexpr auto least = [](Sizes a, Sizes b) { return a < b ? a : b; };
  const auto vector = [sizes](size_t v) { return load<Sizes>(bytes_at(sizes + v * kLanes<Isa>)); };
  Sizes ranks[vectors] = {}, size = splat<Sizes>(INT32_MAX), ties = size;
  for (size_t i = 0; i < count; ++i) {
#pragma GCC unroll 8
    for (size_t v = 0; v < vectors; ++v) count_greater(ranks[v], splat<Sizes>(sizes[i]), vector(v));
  }
#pragma GCC unroll 8
  for (size_t v = 0; v < vectors; ++v) {
    size = ranks[v] < missing ? least(size, vector(v)) : size;
    ties = ranks[v] < missing ? least(ties, missing - ranks[v]) : ties;
  }
  return {fold<kLanes<Isa> / 2>(size, least), fold<kLanes<Isa> / 2>(ties, least)};
}

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

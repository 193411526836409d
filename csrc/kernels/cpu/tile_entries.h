// The entries of a tile, and the exact cutoff among the few elements that tile_select.h cannot tell apart.
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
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

  void gather(const float* x) {
#pragma GCC unroll 8
    for (size_t i = 0, end = count; i < end; ++i)
      store(bytes_at(values + i), load<uint32_t>(bytes_at(x + positions[i])));
  }
  void scatter(float* x) const {
    for_places(positions, count, [&](size_t i, size_t place) { x[place] = values[i]; });
  }
  // Whether the tile has a NaN or an infinity. If it has, one is among the entries, which are the largest.
  bool has_non_finite() const {
    int32_t most = 0;
    for (size_t i = 0; i < count; ++i) {
      const int32_t size = as<int32_t>(values[i]) & INT32_MAX;
      most = size > most ? size : most;
    }
    return most >= 0x7f800000;
  }
};

// Fetches the next tile while this one is encoded. Every step asks for a few lines, so that memory stays busy: a
// processor stalls on a long burst of prefetches, or drops them.
template <bool feedback>
struct Prefetcher {
  const float *in = nullptr, *residual = nullptr;
  size_t at = 0, end = 0;

  [[gnu::always_inline]] void operator()(size_t lines) {
    if (at + lines * kLineFloats > end) return;
#pragma GCC unroll 16
    for (size_t i = 0; i < lines; ++i, at += kLineFloats) {
      __builtin_prefetch(in + at);
      if constexpr (feedback) __builtin_prefetch(residual + at);
    }
  }
  void finish() {
    while (at + kLineFloats <= end) (*this)(1);
  }
};
inline constexpr size_t kBurst = 8;  // lines that are prefetched between two steps

inline constexpr int kFew = 32;  // candidates that are quicker to rank than to narrow by another pass

template <class V>
int total(V v) {
  return fold<int(sizeof(V) / sizeof(v[0])) / 2>(v, [](V a, V b) { return a + b; });
}

// Returns roughly log2(count + 4), plus a constant. In the tail of a distribution, it is nearly linear in the bits of a
// bound.
inline float log_of(int count) {
  return float(as<int32_t>(float(count + 4))) * 0x1p-23f;
}

// A selection cutoff: magnitudes above `size` are chosen, and the first `ties` of those that equal it.
struct Cutoff {
  int32_t size;
  int ties;
};

// Finds the cutoff among at most kFew magnitudes, by counting the larger ones for each. `sizes` has room for kFew more.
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
    for (size_t v = 0; v < vectors; ++v) ranks[v] -= splat<Sizes>(sizes[i]) > vector(v);
  }
#pragma GCC unroll 8
  for (size_t v = 0; v < vectors; ++v) {
    size = ranks[v] < missing ? least(size, vector(v)) : size;
    ties = ranks[v] < missing ? least(ties, missing - ranks[v]) : ties;
  }
  return {fold<kLanes<Isa> / 2>(size, least), fold<kLanes<Isa> / 2>(ties, least)};
}

// Finds the cutoff among any number of magnitudes by bisection. Before each step, enough of them are above `low`, and
// too few above `high`.
template <class Isa>
Cutoff cutoff_by_bisection(int32_t* sizes, size_t count, int missing) {
  using Sizes = Vector<int32_t, Isa::width>;
  if (int(count) <= missing) return {0, 0};
  int32_t low = INT32_MAX, high = 0;
  for (size_t i = 0; i < count; ++i) low = sizes[i] < low ? sizes[i] : low, high = sizes[i] > high ? sizes[i] : high;
  --low;
  store(bytes_at(sizes + count), Sizes{});
  int ties = missing;
  while (high - low > 1) {
    const int32_t middle = low + (high - low) / 2;
    Sizes counts{};
    for (size_t i = 0; i < count; i += kLanes<Isa>) counts -= load<Sizes>(bytes_at(sizes + i)) > middle;
    const int found = total(counts);
    low = found >= missing ? middle : low;
    high = found <= missing ? middle : high;
    ties = found <= missing ? missing - found : ties;
  }
  return {high, ties};
}

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

// Block quantization on a device: the contract of quantize.h.
//
// Every element is read once, and stays in registers until its block's scale is known. A warp holds kSpan neighbouring
// elements: longer blocks span several warps.
#pragma once
#include <type_traits>

#include "kernels/device/share.h"
#include "kernels/device/sign_body.h"
#include "kernels/device/sinks.h"
#include "kernels/device/sources.h"

namespace pycoll::kernels::device {
namespace {

// Returns the largest magnitude of a pack.
template <class C>
PYCOLL_DEVICE uint32_t size_of(C& on, const float (&x)[kPack]) {
  return as<uint32_t>(on.larger(on.larger(x[0], x[1]), on.larger(x[2], x[3])));
}

// Shared memory of block_sizes.
struct WarpSizes {
  uint32_t of[kWarps];
};

// Replaces size[r], the largest magnitude of this thread's pack in row r, by the largest of that pack's block.
template <class C>
PYCOLL_DEVICE void block_sizes(C& on, uint32_t log_block, uint32_t (&size)[kRows]) {
  const auto larger_of = [](uint32_t a, uint32_t b) { return a > b ? a : b; };
  if (log_block < 7) {  // A row has several blocks.
    for (uint32_t distance = 1; distance * kPack < 1u << log_block; distance *= 2) {
      PYCOLL_UNROLL
      for (uint32_t r = 0; r < kRows; ++r) size[r] = larger_of(size[r], on.shuffle(size[r], lane(on) ^ distance));
    }
    return;
  }
  if (log_block >= 8) {  // A block has several rows.
    const uint32_t upper = larger_of(size[0], size[1]), lower = larger_of(size[2], size[3]);
    size[0] = size[1] = log_block == 8 ? upper : larger_of(upper, lower);
    size[2] = size[3] = log_block == 8 ? lower : size[0];
  }
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) size[r] = on.max(size[r]);
  if (log_block <= 9) return;
  WarpSizes& sizes = on.template shared<WarpSizes>();  // A block has several warps.
  if (lane(on) == 0) sizes.of[warp(on)] = size[0];
  on.sync();
  PYCOLL_UNROLL
  for (uint32_t w = 0; w < kWarps; ++w)
    if ((w ^ warp(on)) < 1u << (log_block - 9)) size[0] = larger_of(size[0], sizes.of[w]);
  on.sync();  // The next tile overwrites them.
  PYCOLL_UNROLL
  for (uint32_t r = 1; r < kRows; ++r) size[r] = size[0];
}

template <class Codes>
PYCOLL_DEVICE float scale_of(uint32_t absmax) {
  if (absmax >= kInfinity) return quiet_nan<float>();
  if (absmax == 0) return 0;
  const float largest = as<float>(absmax), bounded = largest < 0x1.fffffcp127f ? largest : 0x1.fffffcp127f;
  const float scale = bounded / Codes::top;
  return scale > 0x1p-126f ? scale : 0x1p-126f;
}

enum class Rounding { nearest, stochastic };

// Returns the packed codes of x * inverse.
template <class Codes, Rounding rounding>
PYCOLL_DEVICE uint32_t encode(const Quantizer& quantizer, uint64_t i, const float (&x)[kPack], float inverse) {
  float t[kPack], dither[kPack];
  PYCOLL_UNROLL
  for (uint32_t c = 0; c < kPack; ++c) t[c] = x[c] * inverse;
  if constexpr (rounding == Rounding::stochastic) {
    random(quantizer, i, dither);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) {
      const float below = floorf(t[c]), up = below + (dither[c] < t[c] - below ? 1.0f : 0.0f);
      t[c] = up < -Codes::top ? -Codes::top : up > Codes::top ? Codes::top : up;
    }
  }
  uint32_t codes = 0;
  PYCOLL_UNROLL
  for (uint32_t c = 0; c < kPack; ++c) codes |= (Codes::code(t[c]) & ((1u << Codes::width) - 1)) << (c * Codes::width);
  return codes;
}

// Quantizes one tile to int8, int4, e4m3 or e5m2, and returns its contribution to the checksum.
template <Grid grid, Rounding rounding, class Source, class C>
PYCOLL_DEVICE uint32_t quantize_tile(C& on, const Quantizer& quantizer, const Source& from, const Payload& to,
                                     uint64_t tile) {
  using Codes = CodesOf<grid>;
  const uint64_t first = first_element(on, tile);
  Packs<float> x;
  from.load_for(on, 1u << to.log_block, first, x);
  uint32_t size[kRows], codes[kRows];
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) size[r] = size_of(on, x[r]);
  block_sizes(on, to.log_block, size);
  // A warp whose blocks are all zero needs no division, random number or rounding, and loses just its zeros.
  if (!on.ballot((size[0] | size[1] | size[2] | size[3]) != 0)) {
    const uint32_t zeros[kRows] = {};
    if (from.feeds()) from.lose(first, x);
    return store_scale(to, first + lane(on) % kRows * (kRow - kPack), 0) +
           store_codes<Codes::width>(on, to, first, zeros);
  }

  // Divisions are expensive, and the shortest block has 8 packs. So in every 4 lanes, lane r divides for row r.
  static_assert(kLeastBlock % (kRows * kPack) == 0);
  const uint32_t row = lane(on) % kRows, lanes = lane(on) - row;
  const float scale = scale_of<Codes>(row == 0 ? size[0] : row == 1 ? size[1] : row == 2 ? size[2] : size[3]);
  const float inverse = scale > 0 ? 1 / scale : 0;  // 0 for NaN, too
  uint32_t sum = store_scale(to, first + row * kRow - row * kPack, scale);

  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    const float factor = on.shuffle(inverse, lanes + r);
    codes[r] = encode<Codes, rounding>(quantizer, first + r * kRow, x[r], factor) & (factor > 0 ? ~0u : 0);
  }
  sum += store_codes<Codes::width>(on, to, first, codes);
  if (!from.feeds()) return sum;
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    const float factor = on.shuffle(scale, lanes + r);
    float written[kPack];
    decode<Codes>(codes[r], factor, written);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) x[r][c] = factor == factor ? x[r][c] - written[c] : 0;
  }
  from.lose(first, x);
  return sum;
}

// --- Decoding.

template <Grid grid, class Sink, class C>
PYCOLL_DEVICE void dequantize_tile(C& on, const Payload& from, const Floats& out) {
  using Codes = CodesOf<grid>;
  const uint64_t first = first_element(on, on.block());
  Sink sink(out, first);
  const ScaledCodes coded = load_codes<Codes::width>(from, first);
  Packs<float> x;
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    decode<Codes>(coded.codes[r], coded.scale[r], x[r]);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) x[r][c] = canonical(x[r][c]);
  }
  sink.take(out, first, x);
}

// --- The kernels, each launched with blocks() blocks.

// Writes a payload and, if there is a wire that it belongs to, the header in front of it.
template <Grid grid, Rounding rounding, class Source>
struct Quantize {
  Quantizer quantizer;
  Source from;
  Payload to;
  HeaderSlot front{};

  PYCOLL_ANYWHERE uint64_t tiles() const {
    const uint64_t tile = grid == Grid::bit ? bit_tile(to.log_block) : kTile;
    return (to.count + tile - 1) / tile;
  }
  uint64_t blocks() const { return blocks_for_tiles(tiles()); }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    uint32_t sum = store_padding(on, to);
    for (uint64_t tile = on.block(); tile < tiles(); tile += on.blocks()) {
      if constexpr (grid == Grid::bit) {
        sum += quantize_bits(on, from, to, tile);
      } else {
        sum += quantize_tile<grid, rounding>(on, quantizer, from, to, tile);
      }
    }
    front.seal(on, sum);
  }
};

template <Grid grid, class Sink>
struct Dequantize {
  Payload from;
  Floats out;

  uint64_t blocks() const { return (from.count + kTile - 1) / kTile; }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    dequantize_tile<grid, Sink>(on, from, out);
  }
};

// Calls body(constant) with `grid` as a std::integral_constant.
template <class Body>
void with_grid(Grid grid, Body body) {
  switch (grid) {
    case Grid::int8: return body(std::integral_constant<Grid, Grid::int8>());
    case Grid::int4: return body(std::integral_constant<Grid, Grid::int4>());
    case Grid::e4m3: return body(std::integral_constant<Grid, Grid::e4m3>());
    case Grid::e5m2: return body(std::integral_constant<Grid, Grid::e5m2>());
    case Grid::bit: return body(std::integral_constant<Grid, Grid::bit>());
  }
}

// Calls body(grid, rounding) with both as std::integral_constant.
template <class Body>
void with_rounding(const Quantizer& quantizer, Body body) {
  with_grid(quantizer.grid, [&](auto grid) {
    if constexpr (grid() == Grid::int8 || grid() == Grid::int4)
      if (quantizer.stochastic) return body(grid, std::integral_constant<Rounding, Rounding::stochastic>());
    body(grid, std::integral_constant<Rounding, Rounding::nearest>());
  });
}

}  // namespace
}  // namespace pycoll::kernels::device

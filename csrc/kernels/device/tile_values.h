// Encodes and decodes the values of a record of tiles.h on a device, one at a time.
#pragma once
#include <cstddef>

#include "kernels/device/pack.h"
#include "kernels/tile_layout.h"
#include "kernels/two_bits.h"

namespace pycoll::kernels::device {
namespace {

static_assert(kMostTile == kTile, "a block holds the longest tile in its registers");

PYCOLL_DEVICE TileRecord record_at(const TileLayout& layout, uint64_t t) {
  return t < layout.whole_tiles ? layout.whole : layout.last;
}

PYCOLL_ANYWHERE constexpr uint64_t elements_of(const TileLayout& layout) {
  return layout.whole_tiles * layout.whole.length + layout.last.length;
}

// Calls body(value, index among the block's kTile elements) for each element that this thread holds.
template <class C, class Held, class Body>
PYCOLL_DEVICE void for_held(C& on, Held& x, const Body& body) {
  const auto first = uint32_t(first_element(on, 0));
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i) body(x[i / kPack][i % kPack], first + i / kPack * kRow + i % kPack);
}

PYCOLL_DEVICE uint32_t magnitude_bits(float x) {
  return as<uint32_t>(x) & 0x7fffffffu;
}
PYCOLL_DEVICE float finite_or_zero(float x) {
  return magnitude_bits(x) < 0x7f800000 ? x : 0;
}

// Returns the sum of term(i) over [0, count) in the order of quantize.h, in all lanes of a warp.
template <class C, class Term>
PYCOLL_DEVICE float ordered_sum(C& on, uint32_t count, const Term& term) {
  float sum = 0;
  for (uint32_t i = lane(on); i < count; i += kWarp) sum += term(i);
  for (uint32_t width = kWarp / 2; width > 0; width /= 2) sum += on.shuffle(sum, (lane(on) + width) % kWarp);
  return on.shuffle(sum, 0);
}

// How the values of one record are coded. A code of 2 bits has the sign in its low bit, and the class above it.
struct ValueCoder {
  uint32_t width;
  uint32_t start;   // the record's first word: two levels, or a scale; none from 16 bits on
  float threshold;  // the magnitude that separates the two classes

  PYCOLL_DEVICE uint32_t code(float x) const {
    if (width >= 16) return width == 16 ? narrow_bf16(x) : as<uint32_t>(canonical(x));
    if (width == 2)
      return start == kNoLevels ? 0 : as<uint32_t>(x) >> 31 | uint32_t(as<float>(magnitude_bits(x)) > threshold) << 1;
    const float scale = as<float>(start);
    // The addition rounds to nearest even, and leaves the integer in the low bits.
    return scale > 0 ? as<uint32_t>(x * (1 / scale) + 0x1.8p23f) & ((1u << width) - 1) : 0;
  }
  PYCOLL_DEVICE float value(uint32_t code) const {
    if (width >= 16) return canonical(as<float>(code << (32 - width)));
    if (width == 2) return canonical(as<float>((code & 2 ? start & 0xffff0000u : start << 16) | code << 31));
    return canonical(float(int32_t(code << (32 - width)) >> (32 - width)) * as<float>(start));
  }
  PYCOLL_DEVICE float lost(float x) const { return finite_or_zero(x - value(code(x))); }
};

// These build the coder of `count` values x(i). All lanes of a warp call them, and get the same result.

template <class C, class Values>
PYCOLL_DEVICE ValueCoder two_levels(C& on, uint32_t count, const Values& x, float threshold) {
  const auto size = [&](uint32_t i) { return as<float>(magnitude_bits(x(i))); };
  const float low = ordered_sum(on, count, [&](uint32_t i) { return size(i) > threshold ? 0 : size(i); });
  uint32_t above = 0;
  const float high = ordered_sum(on, count, [&](uint32_t i) {
    above += size(i) > threshold;
    return size(i) > threshold ? size(i) : 0;
  });
  above = on.sum(above);
  return {2, levels_of({low, count - above}, {high, above}), threshold};
}

template <class C, class Values>
PYCOLL_DEVICE ValueCoder coder_of_entries(C& on, uint32_t width, uint32_t count, const Values& x) {
  if (width >= 16) return {width, 0, 0};
  if (width == 2) {
    const float sum = ordered_sum(on, count, [&](uint32_t i) { return as<float>(magnitude_bits(x(i))); });
    return two_levels(on, count, x, sum / float(count));
  }
  uint32_t most = 0;
  for (uint32_t i = lane(on); i < count; i += kWarp) most = magnitude_bits(x(i)) > most ? magnitude_bits(x(i)) : most;
  most = on.max(most);
  if (most == 0 || most >= 0x7f800000) return {width, most ? 0x7fc00000u : 0, 0};
  const float scale = as<float>(most < 0x7f7ffffe ? most : 0x7f7ffffe) / (width == 8 ? 127.0f : 7.0f);
  return {width, as<uint32_t>(scale > 0x1p-126f ? scale : 0x1p-126f), 0};
}

}  // namespace
}  // namespace pycoll::kernels::device

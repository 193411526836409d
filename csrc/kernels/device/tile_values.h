// The values of a record of tiles.h on a device, one at a time.
#pragma once
#include <cstddef>

#include "kernels/device/context.h"
#include "kernels/tile_layout.h"
#include "kernels/two_bits.h"

namespace pycoll::kernels::device {
namespace {

inline constexpr uint32_t kOwned = kMostTile / kThreads;  // consecutive elements, or marks, that a thread has

PYCOLL_DEVICE uint32_t magnitude_bits(float x) {
  return as<uint32_t>(x) & 0x7fffffffu;
}
PYCOLL_DEVICE float finite_or_zero(float x) {
  return magnitude_bits(x) < 0x7f800000 ? x : 0;
}

// Up to 32 bits of a record, which lie within 4 of its bytes.
PYCOLL_DEVICE uint32_t record_bits(const std::byte* record, uint32_t first, uint32_t bits) {
  uint32_t word = 0;
  for (uint32_t b = 0; 8 * b < first % 8 + bits; ++b) word |= uint32_t(record[first / 8 + b]) << (8 * b);
  return bits < 32 ? word >> first % 8 & ((1u << bits) - 1) : word;
}

// The sum of term(i) over [0, count) in the order of quantize.h, in all lanes of a warp.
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
  float threshold;  // between the classes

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

// All lanes of a warp call these, and get the same. x(i) is value i of `count`.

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

// The value of a record's entry i.
PYCOLL_DEVICE float entry_value(const TileRecord& record, const std::byte* bits, uint32_t i) {
  const ValueCoder coder{record.width, record.values ? record_bits(bits, 0, 32) : 0, 0};
  if (record.width > 2) return coder.value(record_bits(bits, record.values + i * record.width, record.width));
  const uint32_t sign = record.values + i;
  return coder.value(record_bits(bits, sign, 1) | record_bits(bits, sign + record.entries, 1) << 1);
}

}  // namespace
}  // namespace pycoll::kernels::device

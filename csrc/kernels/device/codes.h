// The codes of each grid on a device, and the random numbers of stochastic rounding, as quantize.h specifies them.
#pragma once
#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/device/pack.h"
#include "kernels/element.h"
#include "kernels/philox.h"
#include "kernels/quantize.h"

namespace pycoll::kernels::device {
namespace {  // as element.h is

inline constexpr uint32_t kInfinity = 0x7f800000;

// Returns the bits of |x|, which order like the numbers, with infinity and NaN above all.
PYCOLL_DEVICE uint32_t size_of(float x) {
  return as<uint32_t>(x) & 0x7fffffffu;
}

// Each grid has code(), whose bits above `width` are undefined, and value(), which decodes the c-th of packed codes.

// Integers of `bits` bits in two's complement.
template <int bits>
struct Integers {
  static constexpr uint32_t width = bits;
  static constexpr float top = float((1 << (bits - 1)) - 1);
  // Rounds to nearest even, since the last place of 1.5 * 2^23 is 1.
  PYCOLL_DEVICE static uint32_t code(float t) { return as<uint32_t>(t + 0x1.8p23f); }
  // Decodes a code. With its sign bit flipped it counts from the least value, and forms the low bits of a float from
  // 2^23 on.
  PYCOLL_DEVICE static float value(uint32_t codes, uint32_t c) {
    constexpr uint32_t base = 0x4b000000 /* 2^23 */, all = (1u << bits) - 1, sign = 1u << (bits - 1);
    const uint32_t counts = codes ^ (~0u / all * sign);
    const uint32_t places = bits == 8 ? with_byte(base, counts, c) : base | (counts >> (c * bits) & all);
    return as<float>(places) - (0x1p23f + float(sign));
  }
};

template <class Format>
struct Fp8 {
  static constexpr uint32_t width = 8;
  static constexpr float top = Format::top;
  PYCOLL_DEVICE static uint32_t code(float t) { return narrow_fp8<Format>(t); }
  PYCOLL_DEVICE static float value(uint32_t codes, uint32_t c) { return widen_fp8<Format, float>(codes >> (8 * c)); }
};

struct Signs {
  static constexpr uint32_t width = 1;
  PYCOLL_DEVICE static float value(uint32_t codes, uint32_t c) { return as<float>(0x3f800000u | codes >> c << 31); }
};

template <Grid grid>
struct CodesOf;
template <>
struct CodesOf<Grid::int8> : Integers<8> {};
template <>
struct CodesOf<Grid::int4> : Integers<4> {};
template <>
struct CodesOf<Grid::e4m3> : Fp8<E4M3> {};
template <>
struct CodesOf<Grid::e5m2> : Fp8<E5M2> {};
template <>
struct CodesOf<Grid::bit> : Signs {};

// Decodes four codes.
template <class Codes>
PYCOLL_DEVICE void decode(uint32_t codes, float scale, float (&x)[kPack]) {
  PYCOLL_UNROLL
  for (uint32_t c = 0; c < kPack; ++c) x[c] = Codes::value(codes, c) * scale;
}

// Generates 24 random bits for each of elements i to i + 3, where i is a multiple of 4.
PYCOLL_DEVICE void random(const Quantizer& quantizer, uint64_t i, float (&random)[kPack]) {
  const uint64_t at = (quantizer.index + i) / kPack;
  const uint32_t skip = quantizer.index % kPack;
  uint32_t words[2 * kPack] = {};
  for (uint32_t half = 0; half < (skip ? 2u : 1u); ++half) {
    const uint64_t counter = at + half;
    const PhiloxBlock block = philox(
        {{uint32_t(counter), uint32_t(counter >> 32), uint32_t(quantizer.step), quantizer.stream}}, quantizer.seed);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) words[half ? kPack + c : c] = block.word[c];
  }
  PYCOLL_UNROLL
  for (uint32_t c = 0; c < kPack; ++c) {
    uint32_t word = words[c];
    PYCOLL_UNROLL
    for (uint32_t s = 1; s < kPack; ++s) word = skip == s ? words[c + s] : word;
    random[c] = float(word >> 8) * 0x1p-24f;
  }
}

}  // namespace
}  // namespace pycoll::kernels::device

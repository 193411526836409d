// The contract of kernels/tiles.h and the records of docs/internals/wire.md, by sorting and one bit at a time.
#pragma once
#include <numeric>

#include "kernels/tile_layout.h"
#include "quantize_oracle.h"

namespace oracle {

struct Tiles {
  Memory payload;
  Array lost, decoded;
  std::vector<bool> sent;
};

struct Bits {
  std::vector<bool> all;
  void put(uint32_t number, uint32_t bits) {
    for (uint32_t bit = 0; bit < bits; ++bit) all.push_back(number >> bit & 1);
  }
  void pad(size_t multiple) { all.resize((all.size() + multiple - 1) / multiple * multiple); }
};

inline uint32_t bits_of(float x) {
  return std::bit_cast<uint32_t>(x);
}

inline float to_bf16(float x) {
  return std::isnan(x) ? kNan : std::bit_cast<float>((bits_of(x) + 0x7fff + (bits_of(x) >> 16 & 1)) & 0xffff0000);
}

template <class Term>
float ordered_sum(const Array& x, Term term) {
  float sum[32] = {};
  for (size_t i = 0; i < x.size(); ++i) sum[i % 32] += term(std::fabs(x[i]));
  for (int width = 16; width; width /= 2)
    for (int lane = 0; lane < width; ++lane) sum[lane] += sum[lane + width];
  return sum[0];
}

// These write the values of a record with room for k, and return what they decode to.

inline Array put_two_bits(Bits& to, const Array& x, size_t k, float threshold) {
  float level[2];
  for (const bool high : {false, true}) {
    const float sum = ordered_sum(x, [&](float size) { return (size > threshold) == high ? size : 0; });
    const auto count = std::ranges::count_if(x, [&](float v) { return (std::fabs(v) > threshold) == high; });
    level[high] = !std::isfinite(sum) ? kNan : count ? to_bf16(std::min(sum / float(count), 0x1.fep127f)) : 0;
  }
  const bool finite = !std::isnan(level[0]) && !std::isnan(level[1]);
  for (const float each : level) to.put(bits_of(finite ? each : kNan) >> 16, 16);
  for (size_t i = 0; i < k; ++i) to.put(finite && i < x.size() && std::signbit(x[i]), 1);
  for (size_t i = 0; i < k; ++i) to.put(finite && i < x.size() && std::fabs(x[i]) > threshold, 1);
  Array decoded;
  for (const float v : x) decoded.push_back(finite ? std::copysign(level[std::fabs(v) > threshold], v) : kNan);
  return decoded;
}

inline Array put_wider(Bits& to, const Array& x, size_t k, uint32_t width) {
  const Grid grid = width == 8 ? Grid::int8 : Grid::int4;
  const float scale = scale_of(grid, x);
  if (width < 16) to.put(bits_of(scale), 32);
  Array decoded;
  for (const float v : x) {
    const int code = width < 16 ? code_of({.grid = grid}, v, scale, 0) : 0;
    const float value = width == 32 ? v : width == 16 ? to_bf16(v) : value_of(grid, code) * scale;
    decoded.push_back(std::isnan(value) ? kNan : value);
    to.put(width < 16 ? uint32_t(code) : bits_of(decoded.back()) >> (32 - width), width);
  }
  for (size_t i = x.size(); i < k; ++i) to.put(0, width);
  return decoded;
}

inline void put_positions(Bits& to, const std::vector<uint32_t>& positions, size_t k, size_t length) {
  const bool bitmap = 4 * k >= length;
  const uint32_t low_bits = bitmap ? 0 : uint32_t(std::bit_width(length / k)) - 1;
  for (uint32_t bit = 0; bit < low_bits; ++bit)
    for (size_t i = 0; i < k; ++i) to.put(i < positions.size() ? positions[i] >> bit : 0, 1);
  std::vector<bool> marks(bitmap ? length : k + ((length - 1) >> low_bits));
  for (size_t i = 0; i < positions.size(); ++i) marks.at(bitmap ? positions[i] : (positions[i] >> low_bits) + i) = true;
  for (const bool mark : marks) to.put(mark, 1);
}

inline std::vector<uint32_t> largest(const float* x, size_t length, size_t k) {
  std::vector<uint32_t> positions;
  for (uint32_t i = 0; i < length; ++i)
    if (x[i] != 0) positions.push_back(i);
  std::ranges::stable_sort(positions, std::greater(), [&](uint32_t i) { return bits_of(x[i]) & 0x7fffffff; });
  positions.resize(std::min(positions.size(), k));
  std::ranges::sort(positions);
  return positions;
}

// `residual` is empty or as long as `x`.
inline Tiles encode(const kernels::Tiling& tiling, Array x, const Array& residual) {
  for (size_t i = 0; i < residual.size(); ++i) x[i] = std::isnan(x[i] + residual[i]) ? kNan : x[i] + residual[i];
  Tiles result{{}, x, Array(x.size()), std::vector<bool>(x.size())};
  Bits bits;
  for (size_t begin = 0; begin < x.size(); begin += tiling.tile) {
    const size_t length = std::min<size_t>(tiling.tile, x.size() - begin);
    const auto share = size_t(std::llround(double(tiling.entries) * double(length) / tiling.tile));
    const size_t k = tiling.entries ? std::max<size_t>(1, share) : length;
    std::vector<uint32_t> positions(length);
    std::iota(positions.begin(), positions.end(), 0);
    if (tiling.entries) positions = largest(&x[begin], length, k);
    Array values;
    for (const uint32_t at : positions) values.push_back(x[begin + at]);
    const float mean =
        ordered_sum(values, [&](float size) { return tiling.entries ? size : size * size; }) / float(values.size());
    const Array decoded = tiling.width == 2 ? put_two_bits(bits, values, k, tiling.entries ? mean : std::sqrt(mean))
                                            : put_wider(bits, values, k, tiling.width);
    if (tiling.entries) put_positions(bits, positions, k, length);
    bits.pad(8);
    for (size_t i = 0; i < positions.size(); ++i) {
      const size_t at = begin + positions[i];
      result.sent[at] = true, result.decoded[at] = decoded[i], result.lost[at] -= decoded[i];
    }
  }
  bits.pad(32);
  result.payload.resize(bits.all.size() / 8);
  for (size_t i = 0; i < bits.all.size(); ++i) result.payload[i / 8] |= std::byte(bits.all[i] << i % 8);
  std::ranges::replace_if(result.lost, [](float v) { return !std::isfinite(v); }, 0);
  return result;
}

}  // namespace oracle

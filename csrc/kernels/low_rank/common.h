// What the bodies of kernels/low_rank.h share. Each is written once, for a team that works on one task: a block of CUDA
// (device/low_rank_team.h), or one thread of the CPU with its vector lanes (cpu/low_rank_team.h). A team has these:
//
//   each(count, body(i))
//   each_row(rows, count, body(row, elements))                    elements.transform(load(i), store(i, loaded))
//   reduce(count, Op, value(i))                                   Returns the result to all its threads.
//   reduce_rows(rows, count, Op, value(row, i), done(row, total))
//   fold(count, terms, first(j), next(total, k, j), done(j, total))   Each j takes its terms k in ascending order.
//   sync()                                                        Its threads then see what all of them wrote.
//
// The order of a reduction differs between teams, so what all ranks must agree on reduces only by Largest or Exact.
// All is in an anonymous namespace; element.h explains why.
#pragma once
#include <cmath>

#include "kernels/device/context.h"
#include "kernels/element.h"
#include "kernels/low_rank.h"

namespace pycoll::kernels::low_rank {
namespace {

struct Total {
  using Type = float;
  PYCOLL_ELEMENT static float combine(float a, float b) { return a + b; }
};
// A sum of integers that is exact in any order.
struct Exact {
  using Type = double;
  PYCOLL_ELEMENT static double combine(double a, double b) { return a + b; }
};
// The maximum of the bits of magnitudes, which order like the numbers, with NaN on top.
struct Largest {
  using Type = uint32_t;
  PYCOLL_ELEMENT static uint32_t combine(uint32_t a, uint32_t b) { return a > b ? a : b; }
};

PYCOLL_ELEMENT uint32_t magnitude_bits(float x) {
  return as<uint32_t>(x) & 0x7fffffffu;
}

// Calls store(i, load(i)) for each i. Unlike each(), it lets a GPU's thread load several elements before it stores one.
template <class Team, class Load, class Store>
PYCOLL_DEVICE void transform(Team& team, size_t count, const Load& load, const Store& store) {
  team.each_row(1, count, [&](size_t, auto elements) { elements.transform(load, store); });
}
struct TwoFloats {
  float first, second;
};

inline constexpr float kTiny = 1e-30f;  // It stands in for a norm of zero.
inline constexpr float kMostShift = 40;
inline constexpr size_t kPiece = 256;  // columns of a factor per task

PYCOLL_ELEMENT bool is_turned(const Matrix& m) {
  return m.rows < m.columns;
}
PYCOLL_ELEMENT size_t long_side(const Matrix& m) {
  return is_turned(m) ? m.columns : m.rows;
}
PYCOLL_ELEMENT size_t short_side(const Matrix& m) {
  return is_turned(m) ? m.rows : m.columns;
}

// Rows of the Gram matrix that are eliminated together. A panel may be empty.
struct Panel {
  static constexpr uint32_t kColumnsOfTask = 32;

  PYCOLL_ELEMENT Panel(const Bucket& bucket, const Matrix& m)
      : first(m.rank * bucket.panel / kPanels), end(m.rank * (bucket.panel + 1) / kPanels) {}
  uint32_t first, end;
};

// Returns the rows per strip in passes over the gradient. Each strip has its own column sums, so their order is fixed.
// A wide matrix needs no such sums, and has short strips so that they are many.
PYCOLL_ELEMENT uint32_t strip_rows(const Matrix& m) {
  return is_turned(m) ? 8 : m.rows <= 32 * 512 ? 32 : (m.rows + 511) / 512;
}
PYCOLL_ELEMENT uint32_t strips_of(const Matrix& m) {
  return (m.rows + strip_rows(m) - 1) / strip_rows(m);
}

// The parts of Matrix::work. The first three arrays are about the matrix's rows until the long factor is there.
struct Work {
  PYCOLL_ELEMENT explicit Work(const Matrix& m) : base(m.work), length(long_side(m)), width(short_side(m)) {}

  PYCOLL_ELEMENT float* flags() const { return base; }
  PYCOLL_ELEMENT float* squares() const { return base + length; }  // squared norms
  PYCOLL_ELEMENT float* spare() const { return base + 2 * length; }
  PYCOLL_ELEMENT float* weights() const { return base + 3 * length; }  // the short side's weights
  PYCOLL_ELEMENT float& is_sending() const { return weights()[width]; }
  PYCOLL_ELEMENT float& scale() const { return weights()[width + 1]; }
  PYCOLL_ELEMENT float& has_overflowed() const { return weights()[width + 2]; }
  PYCOLL_ELEMENT float* column_sums() const { return weights() + width + kScalars; }  // for each strip

  static constexpr size_t kScalars = 3;
  float* base;
  size_t length, width;
};

// An array of the gradient's or the residual's type.
template <ValueFormat format>
struct Elements {
  using Stored = std::conditional_t<format == ValueFormat::f32, float, uint16_t>;
  Stored* data;

  PYCOLL_ELEMENT float get(size_t i) const {
    if constexpr (format == ValueFormat::f32)
      return data[i];
    else
      return format == ValueFormat::f16 ? widen_f16<float>(data[i]) : widen_bf16<float>(data[i]);
  }
  PYCOLL_ELEMENT void set(size_t i, float value) const {
    if constexpr (format == ValueFormat::f32)
      data[i] = value;
    else
      data[i] = uint16_t(format == ValueFormat::f16 ? narrow_f16(value) : narrow_bf16(value));
  }
};

// Calls body(elements) for the array from element `first` on.
template <class Body>
PYCOLL_DEVICE void with_elements(const void* data, ValueFormat format, size_t first, const Body& body) {
  void* const at = const_cast<void*>(data);
  if (format == ValueFormat::f32)
    body(Elements<ValueFormat::f32>{static_cast<float*>(at) + first});
  else if (format == ValueFormat::f16)
    body(Elements<ValueFormat::f16>{static_cast<uint16_t*>(at) + first});
  else
    body(Elements<ValueFormat::bf16>{static_cast<uint16_t*>(at) + first});
}

// Returns the least power of two that is above three quarters of those values that are not zero.
template <class Team>
PYCOLL_DEVICE float upper_quartile(Team& team, const float* values, size_t count) {
  const auto above = [&](uint32_t bits) {
    return team.reduce(count, Total{}, [=](size_t i) { return magnitude_bits(values[i]) >= bits ? 1.0f : 0.0f; });
  };
  const float most = above(1) / 4;
  uint32_t exponent = 0;
  for (uint32_t bit = 128; bit > 0; bit /= 2)
    if (above((exponent | bit) << 23) > most) exponent |= bit;
  return as<float>((exponent < 255 ? exponent + 1 : exponent) << 23);
}

// Weighs down outlying rows or columns. Adam weighs all elements alike, but factors follow the norm. So a few rows or
// columns that are far larger than the others would take all of their precision. Each gets the weight that brings its
// norm down to eight times the upper quartile. Stronger weights raise a transformer's loss, since ranks differ in them.
template <class Team>
PYCOLL_DEVICE void find_weights(Team& team, const float* squares, size_t count, float* weights) {
  const float limit = 64 * upper_quartile(team, squares, count);
  transform(
      team, count, [=](size_t i) { return squares[i]; },
      [=](size_t i, float square) { weights[i] = square > limit ? sqrtf(limit / square) : 1.0f; });
  team.sync();
}

// Adds row k of a matrix with a random sign in each column, by which directions that had no gradient can be found.
template <class Team>
PYCOLL_DEVICE void add_sketch(Team& team, const Bucket& bucket, const Matrix& m, uint32_t k, const float* weights) {
  constexpr uint64_t prime = (1u << 31) - 1;
  const size_t length = long_side(m), rank = m.rank;
  const float size = float(0.125 * sqrt(double(rank) / double(length)));
  const uint64_t offset = (uint64_t(bucket.seed) + 12345) % prime;
  float* const guess = m.mean + k * length;
  team.each((length - k + rank - 1) / rank, [=](size_t turn) {
    const uint64_t i = k + turn * rank, mixed = (i * 1103515245 + offset) % prime;
    guess[i] += (mixed * mixed % prime % 2 ? size : -size) * (weights ? weights[i] : 1.0f);
  });
}

// Returns the power of two whose integer multiples, up to 2^bits, a factor is rounded to. Every partial sum of a
// product is then exact, so the order in which a BLAS adds has no effect. The product of two units is a normal number,
// so flushing subnormals has none either.
PYCOLL_ELEMENT float unit_for(uint32_t largest_bits, uint32_t bits) {
  const uint32_t exponent = largest_bits >> 23, least = 127 - 60 + bits;
  return as<float>((exponent == 255 ? exponent : (exponent > least ? exponent : least) - bits + 1) << 23);
}

// Rounds to the nearest integer, with ties to even.
PYCOLL_ELEMENT float whole(float x) {
  return (x + 0x1.8p23f) - 0x1.8p23f;
}
PYCOLL_ELEMENT double whole(double x) {
  return (x + 0x1.8p52) - 0x1.8p52;
}

PYCOLL_ELEMENT uint32_t ceil_log2(uint32_t count) {
  uint32_t log = 0;
  while ((uint64_t{1} << log) < count) ++log;
  return log;
}

// Returns the bits per factor element with which the product of both factors is exact in f32. Eight bits also pass
// unchanged through TensorFloat-32 and bfloat16, in which a script may let torch multiply.
PYCOLL_ELEMENT uint32_t factor_bits(const Matrix& m) {
  const uint32_t bits = (24 - ceil_log2(m.rank)) / 2;
  return bits < 8 ? bits : 8;
}

// Clamps a shift to [0, kMostShift]. NaN counts as 0.
PYCOLL_ELEMENT float clamped_shift(float shift) {
  return shift > 0 ? (shift < kMostShift ? shift : kMostShift) : 0.0f;
}
PYCOLL_ELEMENT float two_to_the(float shift) {
  return as<float>((127 + uint32_t(whole(clamped_shift(shift)))) << 23);
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

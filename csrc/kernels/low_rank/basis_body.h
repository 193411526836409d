// Orthonormalizes the mean of the short factors as Gram-Schmidt would, by a Cholesky decomposition. Columns of zeros
// stay zero. Every sum is exact or has a fixed order, so all ranks get the same bits.
#pragma once
#include "kernels/low_rank/common.h"

namespace pycoll::kernels::low_rank {
namespace {

inline constexpr uint32_t kGramBits = 14;  // With these, f64 adds up the products of 2^25 columns exactly.
// This is added to the Gram matrix's diagonal, which has at least 2^26. It shrinks a row that depends on earlier ones.
inline constexpr double kDamping = 0x1p10;

// Rounds row k to integers.
template <class Team>
PYCOLL_DEVICE void round_short(Team& team, const Matrix& m, uint32_t k) {
  const size_t width = short_side(m);
  float* const row = m.short_factor + k * width;
  const float unit =
      unit_for(team.reduce(width, Largest{}, [=](size_t i) { return magnitude_bits(row[i]); }), kGramBits);
  team.each(width, [=](size_t i) { row[i] = whole(row[i] / unit); });
}

// Computes row k of [G, I], where G is the Gram matrix. Only its upper triangle is needed.
template <class Team>
PYCOLL_DEVICE void multiply_rows(Team& team, const Matrix& m, uint32_t k) {
  const size_t width = short_side(m), rank = m.rank;
  const float* const own = m.short_factor + k * width;
  double* const row = m.system + k * 2 * rank;
  team.reduce_rows(
      rank - k, width, Exact{}, [=](size_t below, size_t i) { return double(own[i]) * double(own[below * width + i]); },
      [=](size_t below, double sum) { row[k + below] = below == 0 ? sum + kDamping : sum; });
  team.each(rank, [=](size_t j) { row[rank + j] = j == k ? 1.0 : 0.0; });
}

// Stores the multipliers by which Gaussian elimination of [G, I] subtracts the finished rows from `first` to `end` from
// row k. They go to row k's part of the lower triangle.
template <class Team>
PYCOLL_DEVICE void find_multiples(Team& team, const Matrix& m, size_t k, size_t first, size_t end) {
  const size_t stride = 2 * size_t(m.rank);
  const double* const pivots = m.system + first * stride;
  double* const multiples = m.system + k * stride + first;
  team.each(end - first, [=](size_t i) { multiples[i] = pivots[i * stride + k] / pivots[i * stride + first + i]; });
  team.sync();
}

// Subtracts these multiples in `count` columns, from `column` on.
template <class Team>
PYCOLL_DEVICE void subtract_multiples(Team& team, const Matrix& m, size_t k, size_t first, size_t end, size_t column,
                                      size_t count) {
  const size_t stride = 2 * size_t(m.rank);
  const double *const pivots = m.system + first * stride + column, *const multiples = m.system + k * stride + first;
  double* const row = m.system + k * stride + column;
  team.fold(
      count, end - first, [=](size_t j) { return row[j]; },
      [=](double rest, size_t i, size_t j) { return rest - multiples[i] * pivots[i * stride + j]; },
      [=](size_t j, double rest) { row[j] = rest; });
  team.sync();
}

template <class Team>
PYCOLL_DEVICE void eliminate_diagonal(Team& team, const Matrix& m, Panel panel) {
  for (size_t k = panel.first + 1; k < panel.end; ++k) {
    find_multiples(team, m, k, panel.first, k);
    subtract_multiples(team, m, k, panel.first, k, k, panel.end - k);
  }
}

// Eliminates within the panel's rows in the `rank` further columns that are not zero.
template <class Team>
PYCOLL_DEVICE void eliminate_right(Team& team, const Matrix& m, Panel panel, uint32_t task) {
  const size_t done = size_t(task) * Panel::kColumnsOfTask;
  const size_t count = m.rank - done < Panel::kColumnsOfTask ? m.rank - done : Panel::kColumnsOfTask;
  for (size_t k = panel.first + 1; k < panel.end; ++k)
    subtract_multiples(team, m, k, panel.first, k, panel.end + done, count);
}

template <class Team>
PYCOLL_DEVICE void eliminate_below(Team& team, const Matrix& m, Panel panel, uint32_t task) {
  const size_t k = size_t(panel.end) + task;
  find_multiples(team, m, k, panel.first, panel.end);
  subtract_multiples(team, m, k, panel.first, panel.end, k, m.rank - task);
}

// Makes the right half of row k that of the inverse of L, where G = L L', rounded so that combine_rows() is exact.
template <class Team>
PYCOLL_DEVICE const double* round_inverse(Team& team, const Matrix& m, uint32_t k) {
  double* const row = m.system + size_t(k) * 2 * m.rank + m.rank;
  const double root = sqrt(m.system[size_t(k) * 2 * m.rank + k]);
  const uint32_t bits = 53 - kGramBits - ceil_log2(m.rank);
  const auto upper_bits = [=](size_t j) { return uint32_t(as<uint64_t>(row[j] / root) >> 32) & 0x7fffffffu; };
  const uint32_t exponent = team.reduce(k + 1, Largest{}, upper_bits) >> 20, least = 1023 - 60 + bits;
  const double unit = as<double>(uint64_t((exponent > least ? exponent : least) - bits + 1) << 52);
  team.each(k + 1, [=](size_t j) { row[j] = whole(row[j] / root / unit) * unit; });
  team.sync();
  return row;
}

template <class Team>
PYCOLL_DEVICE void combine_rows(Team& team, const Matrix& m, uint32_t k) {
  const size_t width = short_side(m);
  const double* const inverse = round_inverse(team, m, k);
  const float* const rows = m.short_factor;
  float* const out = m.basis + k * width;
  team.fold(
      width, k + 1, [](size_t) { return 0.0; },
      [=](double sum, size_t i, size_t j) { return sum + inverse[i] * double(rows[i * width + j]); },
      [=](size_t j, double sum) { out[j] = float(sum); });
}

// Rounds kPiece columns of the basis. The projector gets the weights and the scale, and the basis undoes the weights.
template <class Team>
PYCOLL_DEVICE void round_basis(Team& team, const Bucket& bucket, const Matrix& m, uint32_t task) {
  const Work work(m);
  const size_t width = work.width, first = task * kPiece;
  const size_t count = width - first < kPiece ? width - first : kPiece;
  const float scale = two_to_the(bucket.shifts[m.number]), factor = scale * work.is_sending();
  const float* const shifts = bucket.is_first_rule ? nullptr : m.short_factor + m.rank * width + first;
  float *const basis = m.basis + first, *const projector = m.projector + first;
  float *const units = work.spare() + first, *const growths = work.weights() + first;
  const uint32_t bits = factor_bits(m);
  team.fold(
      count, m.rank, [](size_t) { return 0u; },
      [=](uint32_t most, size_t k, size_t j) { return Largest::combine(most, magnitude_bits(basis[k * width + j])); },
      [=](size_t j, uint32_t most) {
        units[j] = unit_for(most, bits);
        growths[j] = shifts ? two_to_the(2 * shifts[j]) : 1.0f;
      });
  team.sync();
  team.each_row(m.rank, count, [=](size_t k, auto elements) {
    elements.transform([=](size_t j) { return basis[k * width + j]; },
                       [=](size_t j, float value) {
                         const float rounded = whole(value / units[j]) * units[j];
                         basis[k * width + j] = rounded * growths[j];
                         projector[k * width + j] = rounded / growths[j] * factor;
                       });
  });
  if (task == 0) team.each(1, [&](size_t) { work.scale() = scale; });
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

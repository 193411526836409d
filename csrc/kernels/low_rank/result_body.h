// The steps after the second allreduce.
#pragma once
#include "kernels/low_rank/common.h"

namespace pycoll::kernels::low_rank {
namespace {

// Prepares kPiece columns of the two long factors that the basis is multiplied by. No residual takes the small error
// of the mean's rounding, or one rank's outlier would stay in those of all.
//
// On many ranks, what encoding loses of the long factors is a large part of their mean, since the ranks' residuals
// mostly cancel, and sending it again doubles the noise. Without keeps_errors it is therefore kept only for a column
// that was mostly rounded to zero, which would otherwise never be sent.
template <class Team>
PYCOLL_DEVICE void round_long(Team& team, const Bucket& bucket, const Matrix& m, uint32_t task) {
  const Work work(m);
  const size_t length = work.length, first = task * kPiece;
  const size_t count = length - first < kPiece ? length - first : kPiece;
  const float* const mean = m.mean + first;
  float *const own = m.long_factor + first, *const error = m.error + first;
  float *const flags = work.flags() + first, *const squares = work.squares() + first,
               *const units = work.spare() + first;
  const float inverse = 1 / work.scale(), least_zeros = bucket.keeps_errors ? 0 : 0.6f * float(m.rank);
  const uint32_t bits = factor_bits(m);
  const auto zero = [](size_t) { return 0.0f; };
  team.fold(
      count, m.rank, zero,
      [=](float sum, size_t k, size_t j) { return sum + mean[k * length + j] * mean[k * length + j]; },
      [=](size_t j, float sum) { squares[j] = sum; });
  team.fold(
      count, m.rank, [](size_t) { return 0u; },
      [=](uint32_t most, size_t k, size_t j) { return Largest::combine(most, magnitude_bits(mean[k * length + j])); },
      [=](size_t j, uint32_t most) { units[j] = unit_for(magnitude_bits(as<float>(most) * inverse), bits); });
  team.fold(
      count, m.rank, zero,
      [=](float sum, size_t k, size_t j) { return sum + (mean[k * length + j] == 0 ? 1.0f : 0.0f); },
      [=](size_t j, float zeros) { flags[j] = zeros >= least_zeros ? 1.0f : 0.0f; });
  team.sync();
  team.each_row(m.rank, count, [=](size_t k, auto elements) {
    const size_t row = k * length;
    elements.transform([=](size_t j) { return TwoFloats{error[row + j] * flags[j] - own[row + j], mean[row + j]}; },
                       [=](size_t j, TwoFloats loaded) {
                         own[row + j] = loaded.first * inverse;
                         error[row + j] = whole(loaded.second * inverse / units[j]) * units[j];
                       });
  });
  team.sync();
  team.fold(
      count, m.rank, [](size_t) { return 0u; },
      [=](uint32_t any, size_t k, size_t j) {
        return any | magnitude_bits(own[k * length + j]) | magnitude_bits(error[k * length + j]);
      },
      [=](size_t j, uint32_t any) { flags[j] = any ? 1.0f : 0.0f; });
}

// Computes the weights of the long side from the mean. They only steer the search for the next basis.
template <class Team>
PYCOLL_DEVICE void weigh_long(Team& team, const Bucket& bucket, const Matrix& m) {
  const Work work(m);
  float *const squares = work.squares(), *const weights = work.spare();
  const float total = team.reduce(work.length, Total{}, [=](size_t i) { return squares[i]; });
  const bool has_overflowed = magnitude_bits(total) >= 0x7f800000u;
  team.each(1, [&](size_t) { work.has_overflowed() = has_overflowed ? 1.0f : 0.0f; });
  if (bucket.is_first_rule || has_overflowed)
    team.each(work.length, [=](size_t i) { weights[i] = 1; });
  else
    find_weights(team, squares, work.length, weights);
}

// Makes row k of the next guess. After an overflow, which all ranks see in the mean, they clear the residual, or it
// would be sent again and again.
template <class Team>
PYCOLL_DEVICE void make_guess(Team& team, const Bucket& bucket, const Matrix& m, uint32_t k) {
  const Work work(m);
  const size_t length = work.length;
  float* const row = m.mean + k * length;
  const float* const weights = work.spare();
  if (work.has_overflowed() != 0) {
    team.each(length, [=](size_t i) { row[i] = 0; });
    for (size_t cleared = k; m.residual && cleared < m.rows; cleared += m.rank)
      with_elements(m.residual, m.residual_format, cleared * m.columns,
                    [&](auto residual) { team.each(m.columns, [=](size_t i) { residual.set(i, 0); }); });
  } else {
    const auto weighed = [=](size_t i) { return row[i] * weights[i]; };
    const float norm = sqrtf(team.reduce(length, Total{}, [=](size_t i) { return weighed(i) * weighed(i); }));
    const float divisor = norm < kTiny ? kTiny : norm;
    transform(
        team, length, [=](size_t i) { return TwoFloats{weighed(i), weights[i]}; },
        [=](size_t i, TwoFloats loaded) { row[i] = loaded.first / divisor * loaded.second; });
  }
  team.sync();
  add_sketch(team, bucket, m, k, weights);
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

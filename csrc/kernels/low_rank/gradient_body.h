// The steps before the first allreduce. They read a rank's own gradient, so ranks need not agree on their rounding.
#pragma once
#include "kernels/low_rank/common.h"

namespace pycoll::kernels::low_rank {
namespace {

struct Strip {
  PYCOLL_ELEMENT Strip(const Matrix& m, uint32_t task)
      : first(size_t(task) * strip_rows(m)), rows(m.rows - first < strip_rows(m) ? m.rows - first : strip_rows(m)) {}
  size_t first, rows;
};

template <class Team>
PYCOLL_DEVICE void measure(Team& team, const Bucket& bucket, const Matrix& m, uint32_t task) {
  const Work work(m);
  const Strip strip(m, task);
  const size_t columns = m.columns;
  const auto measure_one = [&](const void* array, ValueFormat format, float* of_rows, float* of_columns) {
    with_elements(array, format, strip.first * columns, [&](auto x) {
      const auto square = [=](size_t row, size_t i) { return x.get(row * columns + i) * x.get(row * columns + i); };
      team.reduce_rows(strip.rows, columns, Total{}, square, [=](size_t row, float sum) { of_rows[row] = sum; });
      if (!of_columns) return;
      team.fold(
          columns, strip.rows, [](size_t) { return 0.0f; },
          [=](float sum, size_t row, size_t i) { return sum + square(row, i); },
          [=](size_t i, float sum) { of_columns[i] = sum; });
    });
  };
  const bool weighs_columns = !bucket.is_first_rule && !is_turned(m);
  measure_one(m.x, m.x_format, work.squares() + strip.first,
              weighs_columns ? work.column_sums() + task * columns : nullptr);
  if (m.residual) measure_one(m.residual, m.residual_format, work.spare() + strip.first, nullptr);
}

// Computes the weights of the short side, and returns the gradient's squared norm under them.
template <class Team>
PYCOLL_DEVICE float weigh_short_side(Team& team, const Matrix& m) {
  const Work work(m);
  const size_t width = work.width;
  float *const sums = work.column_sums(), *const weights = work.weights();
  if (!is_turned(m)) {
    team.fold(
        width, strips_of(m), [](size_t) { return 0.0f; },
        [=](float sum, size_t strip, size_t i) { return sum + sums[strip * width + i]; },
        [=](size_t i, float sum) { sums[i] = sum; });
    team.sync();
  }
  const float* const squares = is_turned(m) ? work.squares() : sums;
  find_weights(team, squares, width, weights);
  return team.reduce(width, Total{}, [=](size_t i) { return squares[i] * weights[i] * weights[i]; });
}

// Sets spare()[row] to 1 where the residual is to be cleared, and to 0 elsewhere.
//
// The first rule clears the residual of each row without a gradient, so most of what a table's row gets in one step is
// never sent. The second goes on sending it until little is left. It holds the residual of a matrix without any
// gradient, such as an expert's, until the next gradient shows whether it is within the bound.
template <class Team>
PYCOLL_DEVICE void decide(Team& team, const Bucket& bucket, const Matrix& m) {
  const Work work(m);
  float *const squares = work.squares(), *const kept = work.spare(), *const flags = work.flags();
  const bool is_first_rule = bucket.is_first_rule, is_bounded = m.residual && bucket.bound > 0;
  const float total = team.reduce(m.rows, Total{}, [=](size_t i) { return squares[i]; });
  float size = is_first_rule ? total : weigh_short_side(team, m);
  const bool holds = is_bounded && !is_first_rule && total == 0;
  if (is_bounded) {
    const float all_kept = team.reduce(m.rows, Total{}, [=](size_t i) { return kept[i]; });
    const bool is_within = all_kept <= bucket.bound * bucket.bound * total;
    const float negligible = is_first_rule ? HUGE_VALF : upper_quartile(team, squares, m.rows) / 256;
    const auto norms_of = [=](size_t i) { return TwoFloats{squares[i], kept[i]}; };
    transform(team, m.rows, norms_of, [=](size_t i, TwoFloats norms) {
      const auto [fresh, old] = norms;
      const bool stays = is_within && (fresh != 0 || old > negligible);
      flags[i] = fresh != 0 || stays ? 1.0f : 0.0f;
      kept[i] = !stays && !holds && old != 0 ? 1.0f : 0.0f;
    });
  } else {
    const bool has_residual = m.residual;
    if (has_residual) {
      const auto longest = [=](size_t i) { return sqrtf(squares[i]) + sqrtf(kept[i]); };
      size = team.reduce(m.rows, Total{}, [=](size_t i) { return longest(i) * longest(i); });
    }
    team.each(m.rows, [=](size_t i) {
      flags[i] = squares[i] != 0 || (has_residual && kept[i] != 0) ? 1.0f : 0.0f;
      kept[i] = 0;
    });
  }
  team.each(1, [&](size_t) {
    work.is_sending() = holds ? 0.0f : 1.0f;
    bucket.sizes[m.number] = sqrtf(size / (float(m.rank) * float(work.length)));
  });
}

// Adds the gradient to the residual. Rows that do not change are not written, so the pages of a table's unused rows
// take no memory.
template <class Team>
PYCOLL_DEVICE void add_gradient(Team& team, const Matrix& m, uint32_t task) {
  const Work work(m);
  const Strip strip(m, task);
  const size_t columns = m.columns;
  with_elements(m.x, m.x_format, 0, [&](auto x) {
    with_elements(m.residual, m.residual_format, 0, [&](auto residual) {
      team.each_row(strip.rows, columns, [&](size_t in_strip, auto elements) {
        const size_t row = strip.first + in_strip, first = row * columns;
        const auto store = [=](size_t i, float value) { residual.set(first + i, value); };
        if (work.spare()[row] != 0)
          elements.transform([=](size_t i) { return x.get(first + i); }, store);
        else if (work.squares()[row] != 0)
          elements.transform([=](size_t i) { return residual.get(first + i) + x.get(first + i); }, store);
      });
    });
  });
}

template <class Team>
PYCOLL_DEVICE void make_first_guess(Team& team, const Bucket& bucket, const Matrix& m, uint32_t k) {
  float* const guess = m.mean + k * long_side(m);
  team.each(long_side(m), [=](size_t i) { guess[i] = 0; });
  team.sync();
  add_sketch(team, bucket, m, k, nullptr);
}

// Normalizes row k of the short factor. Only the span of the rows matters. A codec's block may hold rows of several
// matrices, so all get the same size.
template <class Team>
PYCOLL_DEVICE void scale_short_row(Team& team, const Bucket& bucket, const Matrix& m, uint32_t k) {
  const Work work(m);
  const size_t width = work.width;
  float* const row = m.short_factor + k * width;
  if (!bucket.is_first_rule) {
    const float *const weights = work.weights(), is_sending = work.is_sending();
    team.each(width, [=](size_t i) { row[i] *= weights[i] * is_sending; });
    team.sync();
  }
  const float largest = as<float>(team.reduce(width, Largest{}, [=](size_t i) { return magnitude_bits(row[i]); }));
  const float divisor = largest < kTiny ? kTiny : largest;
  const float squares = team.reduce(width, Total{}, [=](size_t i) { return row[i] / divisor * (row[i] / divisor); });
  const float factor = float(sqrt(double(width))) / (squares < 1 ? 1.0f : sqrtf(squares));
  team.each(width, [=](size_t i) { row[i] = row[i] / divisor * factor; });
}

// Writes the shifts. All ranks need the same scales for a long factor, which shares the codec's blocks too, and the
// same weights. Both travel as logarithms with the short factors. Those of the weights are halved, so that they take
// few bits.
template <class Team>
PYCOLL_DEVICE void write_shifts(Team& team, const Bucket& bucket, const Matrix& m) {
  const float* const sizes = bucket.sizes;
  const uint32_t largest = team.reduce(bucket.matrices, Largest{}, [=](size_t i) { return magnitude_bits(sizes[i]); });
  team.each(1, [&](size_t) {
    const float own = sizes[m.number];
    bucket.shifts[m.number] = own > 0 && largest < 0x7f800000u ? clamped_shift(log2f(as<float>(largest) / own)) : 0.0f;
  });
  if (bucket.is_first_rule) return;
  const float* const weights = Work(m).weights();
  float* const row = m.short_factor + m.rank * short_side(m);
  team.each(short_side(m), [=](size_t i) { row[i] = weights[i] < 1 ? clamped_shift(-log2f(weights[i])) / 2 : 0.0f; });
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

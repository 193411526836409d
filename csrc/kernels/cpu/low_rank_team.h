// The team of kernels/low_rank/common.h on one thread. Its loops have fixed numbers of lanes, which become vectors.
#pragma once
#include "kernels/low_rank/steps.h"

#if defined(__GNUC__) && !defined(__clang__)
#define PYCOLL_INDEPENDENT _Pragma("GCC ivdep")
#else
#define PYCOLL_INDEPENDENT _Pragma("clang loop vectorize(assume_safety)")
#endif

namespace pycoll::kernels::low_rank {
namespace {

// A team of one thread, whose vectors have `width` bytes.
template <size_t width>
struct OneThread {
  void sync() {}

  void each(size_t count, auto body) {
    PYCOLL_INDEPENDENT
    for (size_t i = 0; i < count; ++i) body(i);
  }

  struct Row {
    size_t count;
    void transform(auto load, auto store) const {
      OneThread().each(count, [=](size_t i) { store(i, load(i)); });
    }
  };
  void each_row(size_t rows, size_t count, auto body) {
    for (size_t row = 0; row < rows; ++row) body(row, Row{count});
  }

  template <class Op>
  typename Op::Type reduce(size_t count, Op, auto value) {
    constexpr size_t lanes = 32;  // It is the same for all widths, so that they round alike.
    typename Op::Type totals[lanes] = {};
    size_t i = 0;
    for (; i + lanes <= count; i += lanes)
#pragma GCC unroll 1
      for (size_t lane = 0; lane < lanes; ++lane) totals[lane] = Op::combine(totals[lane], value(i + lane));
    for (size_t lane = 0; i + lane < count; ++lane) totals[lane] = Op::combine(totals[lane], value(i + lane));
#pragma GCC unroll 5
    for (size_t half = lanes / 2; half > 0; half /= 2)
      for (size_t lane = 0; lane < half; ++lane) totals[lane] = Op::combine(totals[lane], totals[half + lane]);
    return totals[0];
  }

  void reduce_rows(size_t rows, size_t count, auto op, auto value, auto done) {
    for (size_t row = 0; row < rows; ++row) done(row, reduce(count, op, [=](size_t i) { return value(row, i); }));
  }

  // Exact sums may take any order. Four rows at a time share what value() loads for all of them.
  void reduce_rows(size_t rows, size_t count, Exact, auto value, auto done) {
    constexpr size_t batch = 4, lanes = width < 16 ? 4 : width / sizeof(float);
    size_t row = 0;
    for (; row + batch <= rows; row += batch) {
      double totals[batch][lanes] = {};
      size_t i = 0;
      for (; i + lanes <= count; i += lanes)
#pragma GCC unroll 1
        for (size_t lane = 0; lane < lanes; ++lane)
#pragma GCC unroll 4
          for (size_t r = 0; r < batch; ++r) totals[r][lane] += value(row + r, i + lane);
      for (size_t r = 0; r < batch; ++r) {
        double total = 0;
        for (size_t lane = 0; lane < lanes; ++lane) total += totals[r][lane];
        for (size_t rest = i; rest < count; ++rest) total += value(row + r, rest);
        done(row + r, total);
      }
    }
    for (; row < rows; ++row) done(row, reduce(count, Exact{}, [=](size_t i) { return value(row, i); }));
  }

  void fold(size_t count, size_t terms, auto first, auto next, auto done) {
    constexpr size_t lanes = width / sizeof(first(0));
    size_t j = 0;
    for (; j + 4 * lanes <= count; j += 4 * lanes) fold_lanes<4 * lanes>(j, terms, first, next, done);
    for (; j + 16 <= count; j += 16) fold_lanes<16>(j, terms, first, next, done);
    for (; j < count; ++j) fold_lanes<1>(j, terms, first, next, done);
  }

 private:
  template <size_t lanes>
  void fold_lanes(size_t j, size_t terms, auto first, auto next, auto done) {
    decltype(first(0)) totals[lanes];
    for (size_t lane = 0; lane < lanes; ++lane) totals[lane] = first(j + lane);
    for (size_t k = 0; k < terms; ++k)
#pragma GCC unroll 1
      for (size_t lane = 0; lane < lanes; ++lane) totals[lane] = next(totals[lane], k, j + lane);
    for (size_t lane = 0; lane < lanes; ++lane) done(j + lane, totals[lane]);
  }
};

template <class Isa>
void run_on(Step step, const Bucket& bucket, const Matrix& matrix, uint32_t task) {
  OneThread<Isa::width> team;
  with_step(step, [&](auto constant) { run_step<constant()>(team, bucket, matrix, task); });
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

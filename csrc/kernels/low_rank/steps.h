// Which body each task of a step runs. tasks_of() in kernels/low_rank.cc counts them.
#pragma once
#include "kernels/low_rank/basis_body.h"
#include "kernels/low_rank/gradient_body.h"
#include "kernels/low_rank/result_body.h"

namespace pycoll::kernels::low_rank {
namespace {

template <Step step, class Team>
PYCOLL_DEVICE void run_step(Team& team, const Bucket& bucket, const Matrix& m, uint32_t task) {
  if constexpr (step == Step::measure) {
    measure(team, bucket, m, task);
  } else if constexpr (step == Step::decide) {
    decide(team, bucket, m);
  } else if constexpr (step == Step::add_gradient) {
    const uint32_t strips = m.residual ? strips_of(m) : 0;
    task < strips ? add_gradient(team, m, task) : make_first_guess(team, bucket, m, task - strips);
  } else if constexpr (step == Step::scale_short) {
    task < m.rank ? scale_short_row(team, bucket, m, task) : write_shifts(team, bucket, m);
  } else if constexpr (step == Step::round_short) {
    round_short(team, m, task);
  } else if constexpr (step == Step::multiply_rows) {
    multiply_rows(team, m, task);
  } else if constexpr (step == Step::eliminate_diagonal) {
    eliminate_diagonal(team, m, Panel(bucket, m));
  } else if constexpr (step == Step::eliminate_right) {
    eliminate_right(team, m, Panel(bucket, m), task);
  } else if constexpr (step == Step::eliminate_below) {
    eliminate_below(team, m, Panel(bucket, m), task);
  } else if constexpr (step == Step::combine_rows) {
    combine_rows(team, m, task);
  } else if constexpr (step == Step::round_basis) {
    round_basis(team, bucket, m, task);
  } else if constexpr (step == Step::round_long) {
    round_long(team, bucket, m, task);
  } else if constexpr (step == Step::weigh_long) {
    weigh_long(team, bucket, m);
  } else {
    make_guess(team, bucket, m, task);
  }
}

// Calls body(constant) with the step as a std::integral_constant.
template <Step first = Step::measure, class Body>
void with_step(Step step, const Body& body) {
  if (step == first) return body(std::integral_constant<Step, first>{});
  if constexpr (first != Step::make_guess) with_step<static_cast<Step>(static_cast<int>(first) + 1)>(step, body);
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

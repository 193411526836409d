#include "kernels/low_rank.h"

#include "kernels/cpu/tables.h"
#include "kernels/low_rank/common.h"

namespace pycoll::kernels::low_rank {

size_t work_count(const Matrix& m) {
  return 3 * long_side(m) + short_side(m) + Work::kScalars + (is_turned(m) ? 0 : size_t(strips_of(m)) * m.columns);
}

uint32_t tasks_of(Step step, const Bucket& bucket, const Matrix& m) {
  switch (step) {
    case Step::measure: return strips_of(m);
    case Step::add_gradient: return (m.residual ? strips_of(m) : 0) + (m.mean ? m.rank : 0);
    case Step::scale_short: return m.rank + 1;
    case Step::round_basis: return uint32_t((short_side(m) + kPiece - 1) / kPiece);
    case Step::round_long: return uint32_t((long_side(m) + kPiece - 1) / kPiece);
    case Step::eliminate_right: return (m.rank + Panel::kColumnsOfTask - 1) / Panel::kColumnsOfTask;
    case Step::eliminate_below: return m.rank - Panel(bucket, m).end;
    case Step::eliminate_diagonal:
    case Step::decide:
    case Step::weigh_long: return 1;
    default: return m.rank;
  }
}

void run_task(Step step, const Bucket& bucket, const Matrix& matrix, uint32_t task) {
  pick(&Tables::low_rank).run(step, bucket, matrix, task);
}

}  // namespace pycoll::kernels::low_rank

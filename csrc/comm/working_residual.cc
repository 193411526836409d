#include "comm/working_residual.h"

#include "algo/compressed/stopwatch.h"
#include "algo/local.h"
#include "core/copy.h"
#include "kernels/zeros.h"

namespace pycoll {

Buffer WorkingResidual::begin(Buffer kept) {
  kept_ = near_ = wide_ = kept;
  if (!kept.data) return {};
  algo::Stopwatch clock;
  if (kept.device != moved_.device()) {
    near_ = wide_ = algo::borrow(moved_, kept.count, kept.dtype);
    await_stream(current_stream());
    copy_into(near_, kept);
  }
  if (is_half(kept.dtype)) {
    wide_ = algo::borrow(widened_, kept.count, DType::f32);
    kernels::convert_sparing_zeros(wide_, near_);
  }
  clock.lap(trace::Phase::encode);
  return wide_;
}

void WorkingResidual::end() {
  if (!kept_.data) return;
  algo::Stopwatch clock;
  if (is_half(kept_.dtype)) kernels::convert_sparing_zeros(near_, wide_);
  if (kept_.device != near_.device) await_stream(current_stream());
  copy_into(kept_, near_);
  clock.lap(trace::Phase::decode);
}

void WorkingResidual::trim(size_t keep) {
  for (Scratch* scratch : {&moved_, &widened_}) scratch->trim(keep);
}

}  // namespace pycoll

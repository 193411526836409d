// The bound of feedback_rule.h on a device, for input and residual that threads hold in their registers.
#pragma once
#include "kernels/device/context.h"
#include "kernels/device/pack.h"
#include "kernels/feedback_rule.h"

namespace pycoll::kernels::device {
namespace {

static_assert(kSpan == FeedbackRule::kLeastGroup && kRows == 4 && kPack == 4, "a warp holds a span, in its rows");

// Returns the excess of a span (feedback_rule.h) in all lanes of its warp.
template <class C>
PYCOLL_DEVICE float excess_of_span(C& on, float limit, const Packs<float>& in, const Packs<float>& residual) {
  float columns[kPack];
  PYCOLL_UNROLL
  for (uint32_t c = 0; c < kPack; ++c) {
    const auto squares_of = [c](const Packs<float>& x) {
      return x[0][c] * x[0][c] + x[1][c] * x[1][c] + x[2][c] * x[2][c] + x[3][c] * x[3][c];
    };
    columns[c] = squares_of(residual) - limit * squares_of(in);
  }
  float sum = (columns[0] + columns[1]) + (columns[2] + columns[3]);
  for (uint32_t distance = 1; distance < kWarp; distance *= 2) sum += on.shuffle(sum, lane(on) ^ distance);
  return sum;
}

// Returns the factor for the residual of a group with this excess. 0 clears it, even where it is not finite.
PYCOLL_DEVICE float share_for(const FeedbackRule& rule, float excess) {
  return excess <= 0 ? rule.share : 0;
}
PYCOLL_DEVICE float kept_of(float residual, float share) {
  return share > 0 ? residual * share : 0;
}

struct WarpExcesses {
  float of[kWarps];
};

// Applies the bound to the residual of a tile. All threads of the block call it.
template <class C>
PYCOLL_DEVICE void bound_residual(C& on, const FeedbackRule& rule, uint32_t block, const Packs<float>& in,
                                  Packs<float>& residual) {
  if (!(rule.bound > 0)) return;
  float excess = excess_of_span(on, rule.limit(), in, residual);
  if (block > kSpan) {
    WarpExcesses& excesses = on.template shared<WarpExcesses>();
    if (lane(on) == 0) excesses.of[warp(on)] = excess;
    on.sync();
    excess = 0;
    PYCOLL_UNROLL
    for (uint32_t w = 0; w < kWarps; ++w)
      if ((w ^ warp(on)) < block / kSpan) excess += excesses.of[w];
    on.sync();
  }
  const float share = share_for(rule, excess);
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i)
    residual[i / kPack][i % kPack] = kept_of(residual[i / kPack][i % kPack], share);
}

}  // namespace
}  // namespace pycoll::kernels::device

// How a quantizer adds its residual to the input. The default adds all of it. Sparse codecs know no other rule.
//
// With a bound, the elements form groups: a block of the codec, or kLeastGroup elements if that is more. A group's
// residual is cleared if it is more than `bound` times as long as the group's input, or if either has a NaN. That is
// decided with the same bits everywhere. Each span of kLeastGroup elements, padded with zeros, is four rows. A column's
// excess is the sum of its residuals' squares minus limit() times the sum of its inputs' squares, both in the order of
// the rows. Neighbouring columns are added in pairs, then neighbouring pairs, and so on; spans in ascending order. The
// residual is kept if that sum is at most 0.
#pragma once
#include <cstdint>

#include "kernels/values.h"

namespace pycoll::kernels {

struct FeedbackRule {
  static constexpr uint32_t kLeastGroup = 512;

  float bound = 0;  // 0 means that there is none.
  // Elias encodes input + feed * residual. Its new residual is input + residual - decoded all the same.
  float feed = 1;
  // Under a bound, this multiplies the residual first. An average keeps it in units of one rank's contribution.
  float share = 1;

  PYCOLL_ANYWHERE float limit() const { return bound / share * (bound / share); }
};

}  // namespace pycoll::kernels

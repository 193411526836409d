// How finely a sparse allreduce divides its array. The result depends on it, so CPUs and devices share the rule.
#pragma once
#include "kernels/values.h"

namespace pycoll::kernels {

// Returns the first round's number of bins. Their counters take about a twentieth of the bytes of a rank's entries.
PYCOLL_ANYWHERE constexpr uint32_t first_balance_bins(uint64_t entries) {
  return entries / 16 < 64 ? 64 : entries / 16 > 4096 ? 4096 : uint32_t(entries / 16);
}
inline constexpr uint32_t kLaterBalanceBins = 256;

// Whether a bin needs another round. An eighth of a rank's share more or less is balanced enough.
PYCOLL_ANYWHERE constexpr bool is_unbalanced(uint64_t elements, uint64_t entries, uint64_t share) {
  return elements > 1 && entries > share / 8;
}

}  // namespace pycoll::kernels

// Finds the ranks that may continue. A quorum is a set of live ranks that all hear each other, and are more than half
// of all weight, or half of it with rank 0, or all that live. So two quorums have a rank in common, or all ranks of one
// are dead.
#pragma once
#include <cstdint>
#include <optional>
#include <vector>

#include "membership/losses.h"

namespace pycoll::elastic {

using Weights = std::vector<int64_t>;  // each rank's votes, at least 1

// Returns the heaviest quorum, preferring the lowest ranks in a tie, or an empty set. With `member`, only quorums with
// that rank count. The same losses give the same result on every machine.
//
// This is a clique problem. The search is exact for partitions, single ranks and scattered pairs, also among a thousand
// ranks. Where hundreds are cut at random, it returns the best that it has found after a fixed number of steps.
Ranks find_quorum(const Losses& losses, const Weights& weights, std::optional<int> member = {});

}  // namespace pycoll::elastic

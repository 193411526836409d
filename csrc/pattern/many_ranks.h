// The limit of the algorithms for few ranks. Above it, a rank has O(log P) partners, if possible at distances that are
// powers of two: every partner costs a connection, and all patterns can share those.
#pragma once

namespace pycoll::pattern {

inline constexpr int kFewRanks = 16;

constexpr bool are_many(int ranks) {
  return ranks > kFewRanks;
}

}  // namespace pycoll::pattern

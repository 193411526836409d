// The majority rule that every quorum follows.
#pragma once
#include <cstdint>

namespace pycoll::liveness {

struct Votes {
  int64_t own = 0, total = 0;
  bool has_first = false;  // The first member breaks a tie.

  // Adds a member's votes. Call it for each member, in rank order.
  constexpr void count(int64_t weight, bool is_own) {
    if (total == 0) has_first = is_own;
    total += weight;
    own += is_own ? weight : 0;
  }
  // Whether the own votes are a majority. Any two majorities share a member.
  constexpr bool is_majority() const { return 2 * own > total || (2 * own == total && has_first); }
};

}  // namespace pycoll::liveness

// Where init() has found only a lower bound of a distant link's rate, a group learns it from its own calls, and its
// ranks agree on it now and then. See docs/reference/algorithms.md.
//
// That rate depends on timing, so it decides nothing that changes a result.
#pragma once
#include <bit>

#include "comm/plan.h"
#include "transport/net.h"

namespace pycoll {

inline bool is_worth_learning(LinkSpeed link) {
  return link.is_lower_bound && link.round_trip >= kHighRoundTrip;
}

// Whether the ranks agree at the end of a group's collective with this number, counted from 1. The number is the same
// on all ranks even if their calls differ, and the cost shrinks as the job goes on.
constexpr bool is_time_to_agree(uint64_t collective) {
  return collective >= 2 && std::has_single_bit(collective);
}

// Agrees on the link's rate, and returns the new LinkSpeed::learned. All ranks must call it, and get the same result.
// `sharers` has each rank's site or host.
double agree_on_rate(Net& net, const RateMeter& meter, const std::vector<int>& sharers);

// Returns plan_of(), but with the learned rate wherever that gives the same bits.
Plan plan_by_rate(const Call& call, const Planning& planning, double learned);

}  // namespace pycoll

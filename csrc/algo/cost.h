// What a call costs with each algorithm, in closed form. The default is the cheapest one that applies, as in NCCL.
// The costs ignore whether arrays are on a GPU, so that its sums have the CPU's bits.
#pragma once
#include "algo/selection_input.h"

namespace pycoll::algo {

// The work of the busiest rank.
struct Cost {
  double rounds;               // sequential latencies
  double messages, bytes;      // sent or received
  double burst = 0;            // the most bytes that are released towards one link at once
  bool has_handshake = false;  // The ranks compare their calls in its first round. Otherwise that comes before.
};
// The cost of an algorithm that must not be this call's default.
inline constexpr Cost kNeverDefault{HUGE_VAL, 0, 0};

double seconds_of(const Cost& cost, const SelectionInput& input);

Cost ring_cost(const SelectionInput& input);
Cost tree_cost(const SelectionInput& input);
Cost binomial_cost(const SelectionInput& input);
Cost doubling_cost(const SelectionInput& input);
Cost halving_cost(const SelectionInput& input);
Cost circulant_cost(const SelectionInput& input);
Cost pairwise_cost(const SelectionInput& input);
Cost direct_cost(const SelectionInput& input);
Cost dissemination_cost(const SelectionInput& input);
Cost multilevel_cost(const SelectionInput& input);

// Whether an allreduce with a codec is faster in one shot than in two. With `in_handshake`, one shot would travel
// while the ranks compare their calls. If it `is_hidden`, round trips cost nothing.
bool one_shot_pays(const codec::Codec& codec, size_t count, int ranks, LinkSpeed link, bool in_handshake,
                   bool is_hidden);

// Returns the bytes of a double tree's segment, which balance the number of messages against the pipeline's fill time.
size_t tree_segment(Kind kind, size_t bytes, int ranks, LinkSpeed link);
// Shorter arrays take only one of the two trees, since two messages of half the size would take longer than one.
inline constexpr size_t kMinBytesForTwoTrees = 8 << 10;

// The number of peers with which the pairwise algorithm exchanges at once.
inline constexpr size_t kPeersAtOnce = 16;
// The largest alltoall chunk, in bytes, that other ranks may forward.
inline constexpr size_t kMostRelayed = 16 << 10;

}  // namespace pycoll::algo

// The rules that decide the order of a sum inside an algorithm, and which names a call accepts. select.h has the
// defaults. An invariant sum has the same bits whatever these rules choose.
#pragma once
#include "algo/selection_input.h"

namespace pycoll::algo {

// Calls are latency-bound below this size.
inline constexpr size_t kShortBytes = 16 << 10;

// Returns the bytes that 100 Mbit/s carry in this many seconds. The rules assume that rate on any link.
constexpr size_t bytes_sent_in(double seconds) {
  return size_t(seconds * 12.5e6);
}

// "direct": whether ranks that share no memory may send their whole inputs to each other with their calls.
bool is_one_shot(const SelectionInput& input);

// Whether an allreduce with a codec may take one shot.
bool suits_one_shot(const codec::Codec& codec, size_t count, int ranks, double round_trip);
// Returns the algorithm that sums a codec's dense arrays, unless the call names a flat algorithm.
Algo sum_inside_codec(size_t bytes, int ranks);

// "hierarchical": whether a rank's chunk of this size is too short for a message of its own, among many ranks.
bool is_latency_bound(size_t bytes, int ranks);
// Returns the algorithm that sums a latency-bound array between the hosts.
Algo in_few_rounds(size_t bytes);
// From this size on, "hierarchical" works inside and between sites instead of nodes.
inline constexpr size_t kMinBytesBetweenSites = 64 << 10;

// "multilevel": whether the leaders of hosts or sites run the whole call. Not for gather, scatter and alltoall.
bool is_short_for_leaders(const SelectionInput& input);
// Returns the algorithm by which leaders sum among themselves, without a codec. `input` describes their own call.
Algo sum_between_leaders(const SelectionInput& input);
// Whether the pieces of a long array of this size take a star instead of a chain.
bool takes_star(size_t bytes, int ranks, double round_trip);
// Whether partial sums of 16-bit floats travel in 16 bits.
bool sums_in_16_bits(const SelectionInput& input);

// Whether the algorithm adds in the order of an invariant sum.
bool follows_tree(const SelectionInput& input, Algo algo);
bool leaders_follow_tree(const SelectionInput& input);

}  // namespace pycoll::algo

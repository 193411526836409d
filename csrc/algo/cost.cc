#include "algo/cost.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "algo/handshake.h"
#include "algo/select.h"

namespace pycoll::algo {
namespace {

// These four are fitted to the timings of bench/run.py algorithms, which tests/comm/test_costs.py replays. They are the
// overhead of a round, that of a message, and the length of a queue. The part of a burst that does not fit the queue
// takes longer by the penalty's share, because packets are lost.
constexpr double kRoundSeconds = 100e-6, kMessageSeconds = 300e-6, kQueueSeconds = 2e-3, kOverflowPenalty = 0.5;
// Above this rate, in bytes a second, faster links come with faster hosts and no longer queues. So all of them choose
// alike, whatever their probe has read.
constexpr double kFittedRate = 128e6;
// At high latency a burst does no harm while the link carries it in this many round trips. If the link may be much
// faster than it seems, a burst is sure to do harm only above this many bytes for each peer.
constexpr double kQueueTrips = 2, kMaxBytesPerPeer = 2 << 20;
// At high latency the ring has this many bytes in flight.
constexpr double kRingWindow = 4 << 20;
// Two ranks that exchange more bytes than this gain from summing one segment while others travel.
constexpr size_t kMaxUnsegmented = 1 << 20;
// With its headers a segment fits one 64 KiB packet of segmentation offload. Segments of a full 64 KiB took up to six
// times as long under BBR. Only a long latency justifies longer ones.
constexpr double kUsualSegment = 60 << 10, kLongestSegment = 1 << 20;

double floor_log2(int ranks) {
  return std::bit_width(unsigned(ranks)) - 1;
}
double ceil_log2(int ranks) {
  return std::bit_width(unsigned(ranks - 1));
}
// Returns 1 if the hypercube algorithms must fold in ranks beyond a power of two, else 0.
double folds(int ranks) {
  return !std::has_single_bit(unsigned(ranks));
}

bool is_far(LinkSpeed link) {
  return link.round_trip >= kHighRoundTrip;
}
// Scales a duration that was fitted on slower links to this link.
double scaled(double seconds, LinkSpeed link) {
  return seconds * std::min(1.0, kFittedRate / link.rate);
}

Cost with_handshake(Cost cost, int ranks) {
  if (std::exchange(cost.has_handshake, true)) return cost;
  const bool is_all_pairs = ranks <= kMaxAllPairsRanks;
  cost.rounds += is_all_pairs ? 1 : ceil_log2(ranks);
  cost.messages += is_all_pairs ? ranks - 1 : ceil_log2(ranks);
  return cost;
}

double seconds_on(LinkSpeed link, int ranks, Cost cost) {
  cost = with_handshake(cost, ranks);
  const double queue = !is_far(link)         ? scaled(kQueueSeconds, link) * link.rate
                       : link.is_lower_bound ? kMaxBytesPerPeer * (ranks - 1)
                                             : kQueueTrips * link.round_trip * link.rate;
  const double overflow = cost.burst > queue ? 1 - queue / cost.burst : 0;
  return cost.rounds * (link.round_trip / 2 + scaled(kRoundSeconds, link)) +
         cost.messages * scaled(kMessageSeconds, link) + cost.bytes * (1 + kOverflowPenalty * overflow) / link.rate;
}

// Returns the number of passes over the array. An allreduce has two: a reduce-scatter and an allgather.
double passes(const SelectionInput& q) {
  return q.kind == Kind::allreduce ? 2 : 1;
}
// Returns the fraction of an array that belongs to other ranks.
double others(const SelectionInput& q) {
  return double(q.ranks - 1) / q.ranks;
}
// Returns the array's bytes if partial sums of 16-bit floats travel as float32.
double widened(const SelectionInput& q) {
  return double(q.bytes) * (is_half(q.dtype) && reduces(q.kind) ? 2 : 1);
}
// Returns the array's bytes. Ranks differ in those of an alltoall with counts, so that goes by its largest chunk.
double whole(const SelectionInput& q) {
  return double(q.is_alltoallv ? q.largest_chunk * size_t(q.ranks) : q.bytes);
}
// Returns the bytes that a rank sends in the ring or on the circulant graph. Jobs of many ranks round their sums before
// the allgather.
double sent_in_hops(const SelectionInput& q) {
  const double gathered = q.kind != Kind::allreduce ? 0 : are_many(q.ranks) ? double(q.bytes) : widened(q);
  return (widened(q) + gathered) * others(q);
}

}  // namespace

double seconds_of(const Cost& cost, const SelectionInput& q) {
  Cost of_host = cost;
  if (q.has_levels()) of_host.bytes *= q.largest_node;
  return seconds_on(q.link, q.ranks, of_host);
}

// While a segment crosses a long link, the rest of its chunk is sent. That hides the latency only if the link is slow,
// and the ring is many times slower than pairwise if it does not. So a rate that may be far too low is not relied on.
Cost ring_cost(const SelectionInput& q) {
  const double hops = passes(q) * (q.ranks - 1), chunk = widened(q) / q.ranks;
  double rounds = hops;
  if (is_far(q.link)) {
    const double behind = std::clamp(chunk - double(Pipeline{}.least), 0.0, kRingWindow);
    const bool may_hide = !q.link.is_lower_bound && q.ranks > 2;  // On two ranks, pairwise hides as much.
    const double hidden = may_hide ? std::min(1.0, behind / (q.link.rate * q.link.round_trip / 2)) : 0;
    rounds = 1 + (hops * std::max(1.0, chunk / kRingWindow) - 1) * (1 - hidden);
  }
  const bool starts_early = q.kind == Kind::allreduce && q.ranks <= kMaxAllPairsRanks;
  return {rounds, hops + (starts_early ? q.ranks - 2 : 0), sent_in_hops(q), 0, starts_early};
}

Cost tree_cost(const SelectionInput& q) {
  if (q.ranks == 2 && rooted(q.kind)) return {1, 1, double(q.bytes), 0, q.kind == Kind::broadcast};
  const double bytes = widened(q), trees = bytes >= kMinBytesForTwoTrees ? 2 : 1;
  const double longest = double(tree_segment(q.kind, size_t(bytes), q.ranks, q.link));
  const double segments = std::max(1.0, std::ceil(bytes / trees / longest)), depth = passes(q) * floor_log2(q.ranks);
  return {depth + (q.kind == Kind::broadcast ? 0 : segments - 1), 2 * passes(q) * segments,
          passes(q) * bytes + depth * bytes / trees / segments};
}

// The root's link carries no more than in pairwise, but half of the chunks are passed on in each round.
Cost binomial_cost(const SelectionInput& q) {
  const double rounds = ceil_log2(q.ranks);
  return {rounds, rounds, rounds * whole(q) / 2};
}

Cost doubling_cost(const SelectionInput& q) {
  const double bytes = widened(q), rounds = floor_log2(q.ranks) + 2 * folds(q.ranks);
  if (q.ranks == 2) return {1, 1, bytes, bytes > kMaxUnsegmented ? bytes : 0, true};
  const bool is_handshake = q.ranks > kMaxAllPairsRanks && bytes <= kMaxHandshakeSum;
  return {rounds, rounds - folds(q.ranks), rounds * bytes, bytes, is_handshake};
}

// Halving adds neighbours first, so a host's link carries only one rank's share. On a flat network circulant is never
// worse.
Cost halving_cost(const SelectionInput& q) {
  if (!q.has_levels()) return kNeverDefault;
  const double rounds = 2 * (floor_log2(q.ranks) + folds(q.ranks));
  return {rounds, rounds - folds(q.ranks), 2 * widened(q) * others(q) / q.largest_node, widened(q) / 2};
}

Cost circulant_cost(const SelectionInput& q) {
  const double rounds = passes(q) * ceil_log2(q.ranks);
  return {rounds, rounds, sent_in_hops(q), widened(q) / 2};
}

// Many ranks do not connect each pair, unless an alltoall leaves them no choice.
Cost pairwise_cost(const SelectionInput& q) {
  if (are_many(q.ranks) && q.kind != Kind::alltoall) return kNeverDefault;
  const double bytes = whole(q) * others(q), incast = q.ranks > 2 && !rooted(q.kind) ? bytes : 0;
  const bool starts_early = q.ranks <= kMaxAllPairsRanks && !q.is_alltoallv;
  const double windows = std::ceil((q.ranks - 1.0) / kPeersAtOnce);
  return {passes(q) * windows, passes(q) * (q.ranks - 1), passes(q) * bytes, incast, starts_early};
}

Cost direct_cost(const SelectionInput& q) {
  const bool has_chunks = q.kind != Kind::allreduce && q.kind != Kind::reduce && q.kind != Kind::broadcast;
  if (has_chunks) return pairwise_cost(q);
  const double bytes = double(q.bytes) * (q.ranks - 1);
  return {1, q.ranks - 1.0, bytes, q.ranks > 2 && !rooted(q.kind) ? bytes : 0, true};
}

Cost dissemination_cost(const SelectionInput& q) {
  if (whole(q) > double(kMostRelayed) * q.ranks) return kNeverDefault;
  const double hops = ceil_log2(q.ranks), rounds = hops * (q.is_alltoallv ? 2 : 1);
  return {rounds, rounds, hops * whole(q) / 2, whole(q) / 2};
}

// The hosts take their cheapest algorithm, as if each were one rank. Shared memory counts as free.
Cost multilevel_cost(const SelectionInput& q) {
  if (!q.has_levels() || !suits_multilevel(q)) return kNeverDefault;
  SelectionInput hosts = q;
  hosts.ranks = q.nodes, hosts.largest_node = 1;
  Cost cost = with_handshake(cheapest_row(hosts, hosts.kind == Kind::barrier)->cost(hosts), hosts.ranks);
  cost.bytes /= q.largest_node;
  return cost;
}

// Tiles keep every rank's entries either way. A codec that selects from the whole array has to agree on owners first.
bool one_shot_pays(const codec::Codec& codec, size_t count, int ranks, LinkSpeed link, bool in_handshake,
                   bool is_hidden) {
  const codec::Properties properties = codec.properties();
  if (properties.tile) return true;
  if (is_hidden) link.round_trip = 0;
  // Such a call is one of many in a step, and its bytes hold up the next one too. So they count twice.
  link.rate /= 2;
  const double rounds = are_many(ranks) ? ceil_log2(ranks) : 1, messages = are_many(ranks) ? rounds : ranks - 1;
  const double shots = properties.selects_globally ? 4 : 2, bytes = double(codec.most_bytes(count)) * (ranks - 1);
  return seconds_on(link, ranks, {rounds, messages, bytes, 0, in_handshake}) <=
         seconds_on(link, ranks, {shots * rounds, shots * messages, 2 * bytes / ranks});
}

// A sum advances by one segment for each latency, whereas the root of a broadcast runs ahead.
size_t tree_segment(Kind kind, size_t bytes, int ranks, LinkSpeed link) {
  const double in_flight = kind == Kind::broadcast ? 0 : link.rate * link.round_trip / 2;
  const double per_round = in_flight + link.rate * scaled(kMessageSeconds, link);
  const double balanced = std::sqrt(double(bytes) * per_round / (2 * std::max(1.0, floor_log2(ranks))));
  return size_t(
      std::clamp(balanced, double(LinkSpeed::kMinSegment), std::clamp(in_flight, kUsualSegment, kLongestSegment)));
}

}  // namespace pycoll::algo

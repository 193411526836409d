#include "algo/sum_order.h"

#include <algorithm>
#include <bit>

#include "algo/compressed/compressed.h"
#include "algo/handshake.h"
#include "pattern/many_ranks.h"
#include "transport/transport.h"

namespace pycoll::algo {
namespace {

// Sums of many ranks are latency-bound below this chunk.
constexpr size_t kShortChunk = 256 << 10;
// A rank may receive this many bytes in one shot, or as many as a round trip is worth.
constexpr size_t kMaxOneShotBytes = 32 << 10;
// With a codec, longer arrays take two shots, which work on one segment while others travel.
constexpr size_t kMaxEncodedOneShot = 16 << 20;
// The ring sums a codec's dense arrays above this many bytes, or above twice as many on two ranks.
constexpr size_t kMaxCirculantBytes = 512 << 10;
// A longer star can overflow a switch's queue. At high latency its few rounds pay up to this chunk.
constexpr size_t kMaxStarBytes = 256 << 10, kMinChainChunk = 2 << 20;
// A leader copies each array once for each of its ranks. That takes less time than barriers and a further round trip if
// all copies together have at most this many bytes.
constexpr size_t kMaxLeaderCopies = 256 << 10;
// Invariant and named sums go through leaders up to this many bytes on hosts of any size. So do all calls where ranks
// share cores, since each of the pipeline's barriers then takes a switch to every rank. Above four ranks on a
// host, a sum that names "multilevel" can therefore differ in its last bits from the default.
constexpr size_t kAlwaysForLeaders = 64 << 10;
// This many bytes of 16-bit floats fit one packet even as float32.
constexpr size_t kAlwaysWidened = 512;

}  // namespace

bool is_one_shot(const SelectionInput& q) {
  if (q.medium != Medium::messages || q.ranks > kMaxAllPairsRanks || q.is_alltoallv) return false;
  if (q.codec)
    return q.kind == Kind::allreduce && (q.intra_node || q.nodes == q.ranks) &&
           suits_one_shot(*q.codec, q.count(), q.ranks, q.round_trip);
  return q.contribution * size_t(q.ranks - 1) <= std::max(kMaxOneShotBytes, bytes_sent_in(q.round_trip));
}

bool suits_one_shot(const codec::Codec& codec, size_t count, int ranks, double round_trip) {
  if (round_trip < kHighRoundTrip || count == 0 || count * sizeof(float) > kMaxEncodedOneShot) return false;
  const codec::Properties properties = codec.properties();
  if (properties.tile) return tiles_take_one_shot(codec, ranks);
  if (properties.summed_width) return false;
  const size_t one_shot_bytes = codec.most_bytes(count) * size_t(ranks - 1),
               two_shot_bytes = 2 * one_shot_bytes / size_t(ranks);
  return one_shot_bytes <= two_shot_bytes + bytes_sent_in(round_trip);  // Two shots take one more round trip.
}

// On two ranks, doubling sends no more than the others.
Algo sum_inside_codec(size_t bytes, int ranks) {
  if (bytes <= (ranks == 2 ? 2 * kMaxCirculantBytes : kShortBytes)) return Algo::doubling;
  const bool is_short = pattern::are_many(ranks) ? is_latency_bound(bytes, ranks) : bytes <= kMaxCirculantBytes;
  return is_short ? Algo::circulant : Algo::ring;
}

bool is_latency_bound(size_t bytes, int ranks) {
  return bytes / size_t(ranks) < kShortChunk;
}

Algo in_few_rounds(size_t bytes) {
  return bytes <= kShortBytes ? Algo::doubling : Algo::circulant;
}

// A GPU's short sums go through leaders too, so that they have the CPU's bits.
bool is_short_for_leaders(const SelectionInput& q) {
  if (!q.shares_links() || (q.on_device && !reduces(q.kind))) return false;
  if (q.codec) return q.kind == Kind::allreduce && !q.intra_node && q.bytes < kShortBytes;
  if (q.bytes < kShortBytes) return true;
  // Only the routes of long arrays balance unequal shares, and keep the sums of an average from overflowing.
  const bool has_shares = q.kind == Kind::allgather || q.kind == Kind::reduce_scatter;
  const bool are_equal = !q.has_site_leaders() && !q.has_counts && q.largest_node * q.nodes == q.ranks;
  if ((has_shares && !are_equal && q.leaders() > 2) || (q.dtype == DType::f16 && q.averages)) return false;
  const bool has_fixed_order = q.is_invariant || (reduces(q.kind) && q.named() == Algo::multilevel);
  const size_t always = has_fixed_order || q.is_crowded ? kAlwaysForLeaders : 0;
  // A site's leader gets all its hosts' data over its own link, which pays only if it saves a long round trip.
  const size_t most = q.has_site_leaders() ? 0 : std::max(always, kMaxLeaderCopies / size_t(q.largest_node));
  return q.bytes <= std::max(most, bytes_sent_in(q.round_trip) / size_t(q.ranks - 1));
}

// It leaves the choice to the default only where every algorithm has the same order.
Algo sum_between_leaders(const SelectionInput& q) {
  const bool is_long = q.bytes >= kShortBytes, is_far = q.round_trip >= kHighRoundTrip;
  const bool are_few = q.ranks <= kMaxAllPairsRanks, are_many = pattern::are_many(q.ranks);
  if (q.is_invariant) return Algo::automatic;
  if (q.kind == Kind::reduce_scatter) {
    if (are_many) return is_long && sums_in_16_bits(q) ? Algo::multilevel : Algo::circulant;
    return are_few || is_far || is_half(q.dtype) ? Algo::pairwise : Algo::circulant;
  }
  if (q.ranks <= 2) return Algo::automatic;
  if (!is_long && is_one_shot(q)) return Algo::direct;
  if (q.kind == Kind::reduce) return Algo::tree;
  if (are_few) return Algo::pairwise;
  if (is_long) return is_half(q.dtype) ? Algo::multilevel : Algo::circulant;
  const bool is_long_as_float32 = is_half(q.dtype) && 2 * q.bytes > kShortBytes;
  return is_long_as_float32 && is_far && !are_many ? Algo::pairwise : Algo::doubling;
}

bool takes_star(size_t bytes, int ranks, double round_trip) {
  return bytes <= kMaxStarBytes || (round_trip >= kHighRoundTrip && bytes < kMinChainChunk * size_t(ranks));
}

bool sums_in_16_bits(const SelectionInput& q) {
  if (!is_half(q.dtype) || !reduces(q.kind) || q.codec || q.rounds_once || q.is_invariant) return false;
  return q.dtype == DType::f16 && q.averages ? q.bytes >= kShortBytes : q.bytes > kAlwaysWidened;
}

// Two ranks have only one order. The kernels of GPUs add from left to right, and other libraries in their own ways.
bool follows_tree(const SelectionInput& q, Algo algo) {
  if (algo == Algo::mpi || algo == Algo::nccl) return false;
  if (q.ranks <= 2 || algo == Algo::halving) return true;
  if (algo == Algo::multilevel) return leaders_follow_tree(q);
  if (algo == Algo::doubling) return std::has_single_bit(unsigned(q.ranks)) && !is_half(q.dtype) && !q.on_device;
  return (algo == Algo::direct || algo == Algo::pairwise) && !q.on_device;
}

// Consecutive ranks in a power of two are a subtree of an invariant sum.
bool leaders_follow_tree(const SelectionInput& q) {
  return is_short_for_leaders(q) && q.sites == 1 && q.even_nodes && std::has_single_bit(unsigned(q.ranks / q.nodes)) &&
         !is_half(q.dtype);
}

}  // namespace pycoll::algo

#include "algo/select.h"

#include <algorithm>

#include "algo/handshake.h"
#include "algo/lone_hosts.h"
#include "transport/transport.h"

namespace pycoll::algo {
namespace {

// In pairwise all ranks send to each one at once. More bytes than this can overflow a switch's queue.
constexpr size_t kMostIncast = 256 << 10;
// From this size on, a slow link between sites costs more than the further rounds of halving.
constexpr size_t kLongForSites = 64 << 10;
// A leader sorts the arrays of an alltoall twice, which pays while they have at most this many bytes together.
constexpr size_t kMaxSortedByLeader = 128 << 10;
// A longer chunk takes more time to copy than its own message does to send.
constexpr size_t kMostOnRails = 32 << 10;
// Chunks are combined between hosts while a leader holds at most this many bytes. Short ones gain the most, because
// their messages cost more than their bytes.
constexpr size_t most_combined(size_t chunk) {
  return chunk <= 4 << 10 ? 4 << 20 : chunk <= 16 << 10 ? 512 << 10 : 0;
}

bool has_one_receiver(Kind kind) {
  return kind == Kind::gather || kind == Kind::scatter || kind == Kind::alltoall;
}

// With one rank on each host, the other algorithms would send these sums as float32.
bool needs_16_bit_sums(const SelectionInput& q) {
  return q.nodes > 2 && q.bytes >= kShortBytes && sums_in_16_bits(q) && (q.kind == Kind::reduce || are_many(q.ranks));
}

Algo by_default(const SelectionInput& q) {
  if (q.medium == Medium::shared) return Algo::direct;
  return needs_16_bit_sums(q) ? Algo::multilevel : cheapest_row(q, false)->algo;
}

// 16-bit floats have not been widened for NCCL, so its substitute has to round once too.
Algo instead_of_nccl(const SelectionInput& q) {
  if (q.medium == Medium::shared) return Algo::direct;
  if (rooted(q.kind)) return Algo::tree;
  return are_many(q.ranks) && !(q.kind == Kind::reduce_scatter && is_half(q.dtype)) ? Algo::circulant : Algo::pairwise;
}

// Whether slow hosts own no chunk when all hosts exchange payloads.
bool spares_slow_hosts(const SelectionInput& q) {
  return q.slow_hosts > 0 && !are_many(q.nodes);
}

// Inside a node, memory is faster than a codec.
Algo with_codec(const SelectionInput& q) {
  const Algo asked = on_one_level(q.kind, q.asked), requested = q.named();
  // Between uneven nodes an allgather forwards every rank's payload, so a flat algorithm does that over all ranks.
  const bool is_flat = q.kind == Kind::allgather && !q.even_nodes && asked != Algo::automatic;
  if (q.has_levels() && !q.intra_node && !is_flat) {
    // Named in a call, "hierarchical" would work between the sites.
    if (spares_slow_hosts(q) && (requested == Algo::automatic || requested == Algo::multilevel))
      return Algo::multilevel;
    return q.kind == Kind::allreduce || q.even_nodes ? Algo::hierarchical : Algo::multilevel;
  }
  if (spares_slow_hosts(q) && !q.has_levels() && is_summed_by_default(*q.codec, q.kind, asked)) return Algo::multilevel;
  return for_payloads(*q.codec, q.kind, q.count(), q.ranks, asked);
}

// PYCOLL_ALGO and tuned tables cover calls of any size, and over messages only short ones can be direct.
const Algorithm* for_any_size(const SelectionInput& q, Algo algo) {
  return algo == Algo::direct && q.medium == Medium::messages ? nullptr : find_algorithm(q.kind, algo);
}

bool is_usable(const Algorithm* row, const SelectionInput& q) {
  return row && (row->fallback != Algo::automatic || row->applies(q));
}

bool prefers_one_shot(const SelectionInput& q) {
  if (!is_one_shot(q) || (suits_multilevel(q) && !q.codec)) return false;
  if (q.codec && spares_slow_hosts(q) && forwarding_pays(q.codec->most_bytes(q.count()), q.link)) return false;
  if (q.codec) return one_shot_pays(*q.codec, q.count(), q.ranks, q.link, true, q.is_hidden);
  if (q.is_hidden && q.ranks > 2 && q.link.round_trip >= kHighRoundTrip) return false;
  if (needs_16_bit_sums(q) && q.link.round_trip < kHighRoundTrip) return false;
  return q.ranks == 1 || cheapest_row(q, true)->algo == Algo::direct;
}

// Returns the requested or default algorithm. The tests are in order of precedence.
Algo preferred(const SelectionInput& q, const Table& tuned) {
  if (q.nccl_failed) return instead_of_nccl(q);
  if (q.asked == Algo::direct || q.captured) return Algo::direct;
  const Algo requested = q.named();
  const bool is_short = q.is_invariant ? leaders_follow_tree(q) : goes_through_leaders(q) && !q.is_alltoallv;
  if ((requested == Algo::automatic || requested == Algo::multilevel) && is_short) return Algo::multilevel;
  if (requested == Algo::automatic && prefers_one_shot(q)) return Algo::direct;
  if (q.codec) return with_codec(q);
  if (q.asked != Algo::automatic) return q.asked;
  if (const Algorithm* row = for_any_size(q, q.setting); is_usable(row, q) && row->by_setting) return row->algo;
  if (q.has_sites() && suits_multilevel(q)) return Algo::multilevel;  // A tuned table knows nothing of sites.
  if (const Algorithm* row = tuned.lookup(q); is_usable(row, q)) return row->algo;
  return by_default(q);
}

const Algorithm& without_variants(const SelectionInput& q, const Table& tuned) {
  const Algorithm& row = *find_algorithm(q.kind, preferred(q, tuned));
  return row.fallback == Algo::automatic || row.applies(q) ? row : *find_algorithm(q.kind, row.fallback);
}

// Compares the times of the largest site, in units of a dense array on its slow link.
bool dense_sums_pay_inside_sites(const SelectionInput& q) {
  const double ratio = double(q.codec->estimated_bytes(q.count())) / double(q.count() * sizeof(float));
  const double hosts = std::max(q.nodes, q.sites), inside = std::max(1.0, hosts * q.largest_site / q.ranks);
  const double flat = ratio * inside * (hosts - inside) / hosts;
  return (inside - 1) / inside / q.site_speedup + ratio * (q.sites - 1) / q.sites < flat;
}

bool encodes_only_between_sites(const SelectionInput& q) {
  // If slow hosts are all that lies outside one site, dense sums inside it would take nothing off their links. An
  // allgather between unequal sites has no dense part, and only forwards payloads.
  if (spares_slow_hosts(q) && q.slow_hosts == q.sites - 1)
    return q.kind == Kind::allgather && !q.even_sites &&
           forwarding_pays(q.codec->most_bytes(q.count() / size_t(q.ranks)), q.link);
  // A sparse codec sends so little that dense sums inside the sites would take longer than its payloads between them.
  return !q.codec->properties().is_sparse && (std::isinf(q.site_speedup) || dense_sums_pay_inside_sites(q));
}

bool works_between_sites(const SelectionInput& q) {
  if (!q.has_sites() || q.medium == Medium::shared || !row_between_sites(q.kind, Algo::hierarchical)) return false;
  const Algo requested = q.named();
  const bool is_named = requested == Algo::hierarchical;
  if (!is_named && requested != Algo::automatic && requested != Algo::multilevel) return false;
  if (q.bytes < (is_named || !q.codec ? kMinBytesBetweenSites : kShortBytes)) return false;
  if (q.sites == q.nodes && (q.kind == Kind::allreduce || q.codec)) return false;  // Nodes have shared memory.
  if (!q.codec) return is_named || !q.has_several_leaders();
  return (is_named || encodes_only_between_sites(q)) && !q.intra_node;
}

const Algorithm& for_invariant_sum(SelectionInput q, const Table& tuned) {
  const Algorithm* row = &without_variants(q, tuned);
  if (!follows_tree(q, row->algo)) q.setting = Algo::automatic, row = &without_variants(q, {});
  if (q.ranks <= 2) return *row;
  // Halving adds neighbours first, so it keeps most bytes inside the nodes and sites of consecutive ranks.
  const bool has_slow_links = q.asked == Algo::automatic && q.sites > 1 && q.bytes >= kLongForSites;
  if (row->algo == Algo::halving || (has_slow_links && q.medium == Medium::messages)) return *row_by_tree(q.kind);
  if (follows_tree(q, row->algo)) return *row;
  const bool is_pairwise = q.kind == Kind::reduce_scatter || (q.kind == Kind::allreduce && q.bytes <= kMostIncast);
  if (is_pairwise && !q.on_device && !are_many(q.ranks) && !q.has_levels())
    return *find_algorithm(q.kind, Algo::pairwise);
  return *row_by_tree(q.kind);
}

}  // namespace

// Many ranks pass short chunks on, because a connection to each peer would cost more than the further bytes.
bool suits_multilevel(const SelectionInput& q) {
  if (!q.shares_links() || q.is_invariant) return false;
  if (!has_one_receiver(q.kind) || !are_many(q.nodes)) return true;
  return q.is_alltoallv ? q.largest_chunk == 0 : goes_through_leaders(q);
}

// The first of equally cheap rows wins, except over direct, which copies less.
const Algorithm* cheapest_row(const SelectionInput& q, bool may_be_direct) {
  const Algorithm* best = nullptr;
  double least = HUGE_VAL;
  for (const Algorithm& row : algorithms()) {
    const bool is_direct = row.algo == Algo::direct;
    if (row.kind != q.kind || !row.cost || (is_direct && !may_be_direct) || !row.applies(q)) continue;
    const double seconds = seconds_of(row.cost(q), q);
    if (seconds < least || (seconds == least && is_direct)) best = &row, least = seconds;
  }
  return best;
}

bool uses_doubling_handshake(const SelectionInput& q) {
  return q.ranks > kMaxAllPairsRanks && q.medium == Medium::messages && !q.on_device;
}

bool suits_rail_alltoall(size_t bytes, int ranks, int hosts, int largest_host) {
  return largest_host > 2 && largest_host * hosts == ranks && !are_many(hosts) && bytes <= kMostOnRails * size_t(ranks);
}

bool goes_through_leaders(const SelectionInput& q) {
  if (!has_one_receiver(q.kind)) return is_short_for_leaders(q);
  if (!q.shares_links() || q.on_device || q.codec) return false;
  if (q.bytes < kShortBytes) return true;
  if (q.kind == Kind::alltoall && !q.has_counts && q.round_trip < kHighRoundTrip &&
      q.bytes > kMaxSortedByLeader / size_t(q.largest_node) &&
      suits_rail_alltoall(q.bytes, q.ranks, q.nodes, q.largest_node))
    return false;
  const size_t ranks = size_t(q.ranks);
  return !q.has_site_leaders() && q.bytes * ranks <= most_combined(q.bytes / ranks) * size_t(q.nodes);
}

// Leaders of unequal hosts differ in the bytes of an alltoall, so its algorithm must not depend on those.
Algo between_leaders(const SelectionInput& q) {
  if (q.codec) return is_one_shot(q) ? Algo::direct : Algo::automatic;
  if (reduces(q.kind)) return sum_between_leaders(q);
  if (q.kind == Kind::alltoall) return are_many(q.ranks) ? Algo::automatic : Algo::pairwise;
  if (q.kind == Kind::broadcast) return q.bytes >= kShortBytes && q.ranks > 2 ? Algo::tree : Algo::automatic;
  return q.ranks <= kMaxAllPairsRanks ? Algo::pairwise : Algo::automatic;
}

Algo on_one_level(Kind kind, Algo asked) {
  return asked == Algo::automatic || find_algorithm(kind, asked)->two_levels ? Algo::automatic : asked;
}

Algo for_payloads(const codec::Codec& codec, Kind kind, size_t count, int ranks, Algo asked) {
  if (asked != Algo::automatic) return asked;
  if (const size_t width = codec.properties().summed_width; width && kind == Kind::allreduce)
    return sum_inside_codec(codec.entries(count) * width, ranks);
  return are_many(ranks) ? Algo::circulant : Algo::pairwise;
}

bool is_summed_by_default(const codec::Codec& codec, Kind kind, Algo asked) {
  return codec.properties().summed_width && kind == Kind::allreduce && asked == Algo::automatic;
}

Table::Table(std::vector<Rule> rules) : rules_(std::move(rules)) {
  std::stable_sort(rules_.begin(), rules_.end(), [](const Rule& a, const Rule& b) { return a.bytes < b.bytes; });
}

const Algorithm* Table::lookup(const SelectionInput& q) const {
  const Algorithm* best = nullptr;
  for (const Rule& rule : rules_) {
    if (rule.bytes > q.bytes) break;
    if (rule.kind != q.kind || rule.medium != q.medium || rule.ranks != q.ranks || rule.on_device != q.on_device)
      continue;
    if (const Algorithm* row = for_any_size(q, rule.algo); row || rule.algo == Algo::automatic) best = row;
  }
  return best;
}

bool accepts(const SelectionInput& q) {
  if (q.asked == Algo::automatic) return true;
  return is_usable(find_algorithm(q.kind, q.asked), q) && (!q.is_invariant || follows_tree(q, q.asked));
}

const Algorithm& choose(const SelectionInput& q, const Table& tuned) {
  if (q.is_invariant) return for_invariant_sum(q, tuned);
  if (!works_between_sites(q)) {
    const Algorithm& row = without_variants(q, tuned);
    const bool names_route = q.codec && row.two_levels && on_one_level(q.kind, q.asked) != Algo::automatic;
    return names_route ? row_between_nodes(q.kind, q.asked) : row;
  }
  SelectionInput named = q;
  named.asked = Algo::hierarchical;
  return *row_between_sites(q.kind, works_between_sites(named) ? Algo::hierarchical : Algo::multilevel);
}

}  // namespace pycoll::algo

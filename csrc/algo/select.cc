#include "algo/select.h"

#include <algorithm>

#include "core/error.h"
#include "core/setting.h"
#include "transport/transport.h"

namespace pycoll::algo {
namespace {

constexpr Algo kAll[] = {Algo::ring,     Algo::tree,   Algo::doubling,     Algo::halving,       Algo::circulant,
                         Algo::pairwise, Algo::direct, Algo::hierarchical, Algo::dissemination, Algo::nccl};

// Latency-bound below, bandwidth-bound above. Over messages, from bench/hosts.py; a measured table replaces
// it.
constexpr size_t kSmall = 16 << 10, kMiddle = 1 << 20;
constexpr size_t kSmallOfTwo = 256 << 10;
// Over long ways pairwise has the fewest rounds, but of more than two ranks each line is shared by connections that
// have to find their speeds: above so many bytes a rank, ring's P times as many rounds take less time.
constexpr size_t kSteady = 2 << 20;
// Of many ranks, a chunk from here on fills a link for much longer than a message takes to start.
constexpr size_t kLongChunk = 256 << 10;

// Pairwise has P - 1 partners, so it is left for the long chunks of an alltoall.
Algo for_many_ranks(const Question& q) {
  const size_t chunk = q.bytes / size_t(q.ranks);
  const bool is_short = chunk < (q.round_trip >= kLongWay ? kSteady : kLongChunk);
  const bool has_levels = q.nodes > 1 && q.nodes < q.ranks;
  switch (q.kind) {
    case Kind::allreduce:
      // On one level all ranks of a node would send their arrays over its link.
      if (has_levels && q.bytes * size_t(q.ranks / q.nodes) > kSmall) return Algo::hierarchical;
      return is_short ? in_few_rounds(q.bytes) : Algo::ring;
    case Kind::reduce_scatter:
    case Kind::allgather: return !is_short ? Algo::ring : has_levels ? Algo::hierarchical : Algo::circulant;
    case Kind::broadcast:
    case Kind::reduce:
    case Kind::gather:
    case Kind::scatter: return Algo::tree;
    case Kind::alltoall: return chunk <= kMostRelayed ? Algo::dissemination : Algo::pairwise;
    default: return Algo::dissemination;
  }
}

Algo by_default(const Question& q) {
  if (q.medium == Medium::shared) return Algo::direct;
  if (pattern::are_many(q.ranks)) return for_many_ranks(q);
  if (q.round_trip >= kLongWay && q.nodes == q.ranks && supports(Algo::pairwise, q.kind, q.medium)) {
    const bool steady = q.ranks > 2 && q.bytes >= kSteady * size_t(q.ranks) && !is_half(q.dtype);
    return steady && supports(Algo::ring, q.kind, q.medium) ? Algo::ring : Algo::pairwise;
  }
  // Of two ranks no algorithm has fewer rounds, and this one begins while they agree.
  if (q.ranks == 2 && q.kind != Kind::allreduce && supports(Algo::pairwise, q.kind, q.medium)) return Algo::pairwise;
  switch (q.kind) {
    case Kind::allreduce:
      if (q.nodes > 1 && q.nodes < q.ranks && q.bytes > kSmall) return Algo::hierarchical;
      return is_half(q.dtype) && q.bytes > kSmall ? Algo::pairwise : suited(q.bytes, q.ranks);
    case Kind::reduce_scatter:
      if (is_half(q.dtype)) return Algo::pairwise;
      return q.bytes <= kMiddle ? Algo::circulant : Algo::ring;
    case Kind::allgather: return q.bytes <= kMiddle ? Algo::circulant : Algo::ring;
    case Kind::broadcast:
    case Kind::reduce: return Algo::tree;
    case Kind::gather:
    case Kind::scatter: return q.bytes <= kSmall ? Algo::tree : Algo::pairwise;
    case Kind::alltoall: return Algo::pairwise;
    default: return Algo::dissemination;
  }
}

}  // namespace

bool is_latency_bound(size_t bytes, int ranks) {
  return bytes / size_t(ranks) < kLongChunk;
}

Algo in_few_rounds(size_t bytes) {
  return bytes <= kSmall ? Algo::doubling : Algo::circulant;
}

Algo suited(size_t bytes, int ranks) {
  if (pattern::are_many(ranks)) return is_latency_bound(bytes, ranks) ? in_few_rounds(bytes) : Algo::ring;
  if (bytes <= (ranks == 2 ? kSmallOfTwo : kSmall)) return Algo::doubling;  // of 2, it sends no more than others
  return bytes <= (ranks == 2 ? kMiddle : kMiddle / 2) ? Algo::circulant : Algo::ring;
}

bool supports(Algo algo, Kind kind, Medium medium) {
  switch (algo) {
    case Algo::automatic: return true;
    case Algo::direct: return medium == Medium::shared;
    case Algo::ring:
    case Algo::circulant: return kind == Kind::allreduce || kind == Kind::reduce_scatter || kind == Kind::allgather;
    case Algo::doubling:
    case Algo::halving:
    case Algo::hierarchical: return kind == Kind::allreduce;
    case Algo::tree:
      return kind == Kind::allreduce || kind == Kind::broadcast || kind == Kind::reduce || kind == Kind::gather ||
             kind == Kind::scatter;
    case Algo::pairwise:
      return kind == Kind::allreduce || kind == Kind::reduce_scatter || kind == Kind::allgather ||
             kind == Kind::gather || kind == Kind::scatter || kind == Kind::alltoall;
    case Algo::dissemination: return kind == Kind::barrier;
    case Algo::nccl: return reduces(kind) || kind == Kind::allgather || kind == Kind::broadcast;
  }
  return false;
}

bool rounds_once(Algo algo, Kind kind, int ranks) {
  if (algo == Algo::ring || algo == Algo::circulant) return kind == Kind::allreduce && pattern::are_many(ranks);
  return algo == Algo::direct || algo == Algo::pairwise || algo == Algo::nccl;
}

Algo parse_algo(std::string_view name) {
  const std::string plain = normalized(name);
  if (plain == name_of(Algo::automatic)) return Algo::automatic;
  for (const Algo algo : kAll)
    if (name_of(algo) == plain) return algo;
  std::string known;
  for (const Algo algo : kAll) known += concat(", ", name_of(algo));
  throw InvalidArgument(concat("algo is \"", name, "\", wanted one of auto", known));
}

std::vector<std::string> names_for(Kind kind) {
  std::vector<std::string> names;
  for (const Algo algo : kAll)
    if (algo != Algo::nccl && supports(algo, kind, Medium::shared)) names.emplace_back(name_of(algo));
  return names;
}

Table::Table(std::vector<Rule> rules) : rules_(std::move(rules)) {
  std::stable_sort(rules_.begin(), rules_.end(), [](const Rule& a, const Rule& b) { return a.bytes < b.bytes; });
}

Algo Table::choose(const Question& q) const {
  Algo best = by_default(q);
  for (const Rule& rule : rules_) {
    if (rule.bytes > q.bytes) break;
    if (rule.kind == q.kind && rule.medium == q.medium && rule.ranks == q.ranks && rule.on_device == q.on_device &&
        supports(rule.algo, q.kind, q.medium))
      best = rule.algo;
  }
  return best;
}

}  // namespace pycoll::algo

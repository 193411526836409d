#include "membership/quorum.h"

#include <numeric>

#include "liveness/majority.h"

namespace pycoll::elastic {
namespace {

constexpr int64_t kSearchSteps = 1 << 23;  // the bitset words read before the search stops backtracking

// A branch-and-bound search for the heaviest set of ranks that all hear each other.
class QuorumSearch {
 public:
  QuorumSearch(const Losses& losses, const Weights& weights)
      : weights_(weights), none_(int(weights.size())), silent_(weights.size(), none_) {
    for (const auto& [rank, report] : losses.reports) {
      silent_[size_t(rank)] |= report.silent;
      report.silent.each([this, by = rank](int other) { silent_[size_t(other)].insert(by); });
    }
  }

  const RankBits& silent_to(int rank) const { return silent_[size_t(rank)]; }

  int64_t weigh(const RankBits& ranks) const {
    int64_t sum = 0;
    ranks.each([&](int rank) { sum += weights_[size_t(rank)]; });
    return sum;
  }

  // Returns the rank that is cut off from most of these, the highest in a tie, or -1 if all hear each other.
  int find_worst(const RankBits& ranks) {
    int worst = -1, most = 1;
    ranks.each([&](int rank) {
      steps_ += int64_t(ranks.words().size());
      if (const int count = silent_to(rank).count_within(ranks); count >= most) worst = rank, most = count;
    });
    return worst;
  }

  // Returns the best set among these ranks, if it weighs at least `least`.
  std::optional<RankBits> find_best(const RankBits& ranks, int64_t least) {
    const int64_t all = weigh(ranks);
    if (all < least) return {};
    const int worst = find_worst(ranks);
    if (worst < 0) return ranks;
    const RankBits part = connected(worst, ranks);
    if (part == ranks) return branch(ranks, worst, least);
    // No silence links the part to the rest, so each is solved by itself.
    std::optional<RankBits> best = branch(part, worst, least - (all - weigh(part)));
    if (!best) return {};
    const std::optional<RankBits> rest = find_best(ranks.without(part), least - weigh(*best));
    if (!rest) return {};
    return *best |= *rest;
  }

 private:
  // Ranks with the same silences are all in the best set or all out, so the half of a partition takes one step.
  std::optional<RankBits> branch(const RankBits& ranks, int worst, int64_t least) {
    RankBits twins = none_;
    ranks.each([&](int rank) {
      if (silent_to(rank).equals_within(silent_to(worst), ranks)) twins.insert(rank);
    });
    const RankBits others = ranks.without(twins);
    const std::optional<RankBits> out = find_best(others, least);
    if (steps_ > kSearchSteps && weigh(others) >= least) return out;
    if (out) least = weigh(*out);
    std::optional<RankBits> in = find_best(others.without(silent_to(worst)), least - weigh(twins));
    if (!in) return out;
    *in |= twins;
    return !out || weigh(*in) > least || in->has_lower_ranks(*out) ? in : out;
  }

  // Returns the ranks in `ranks` that a chain of silences connects to `first`.
  RankBits connected(int first, const RankBits& ranks) const {
    RankBits part = none_, fresh = none_;
    for (fresh.insert(first); !fresh.empty();) {
      part |= fresh;
      RankBits reached = none_;
      fresh.each([&](int rank) { reached |= silent_to(rank); });
      fresh = (reached &= ranks).without(part);
    }
    return part;
  }

  const Weights& weights_;
  const RankBits none_;
  std::vector<RankBits> silent_;  // by rank: those that it does not hear, or that do not hear it
  int64_t steps_ = 0;
};

}  // namespace

Ranks find_quorum(const Losses& losses, const Weights& weights, std::optional<int> member) {
  if (member && losses.dead.contains(*member)) return {};
  RankBits ranks(int(weights.size()));
  for (int rank = 0; rank < int(weights.size()); ++rank)
    if (!losses.dead.contains(rank)) ranks.insert(rank);
  if (!losses.reports.empty()) {
    QuorumSearch search(losses, weights);
    if (search.find_worst(ranks) >= 0) {
      const int64_t total = std::accumulate(weights.begin(), weights.end(), int64_t(0));
      const auto best = search.find_best(member ? ranks.without(search.silent_to(*member)) : ranks, (total + 1) / 2);
      if (!best || !liveness::Votes{search.weigh(*best), total, best->contains(0)}.is_majority()) return {};
      ranks = *best;
    }
  }
  Ranks quorum;
  ranks.each([&](int rank) { quorum.insert(quorum.end(), rank); });
  return quorum;
}

}  // namespace pycoll::elastic

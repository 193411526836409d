#include "membership/waiting.h"

#include <algorithm>

namespace pycoll::elastic {

// The first deadline counts for all who hear of it. Else the rank whose deadline it was would be the only one to miss
// the late rank, and might be left out in its place.
RankBits Waiting::too_late(const Consensus& consensus, const std::vector<MemberLiveness>& sights) const {
  RankBits late(int(sights.size()));
  for (int rank = 0; expired_ && rank < int(sights.size()); ++rank) late.insert(rank);
  for (const auto& [rank, report] : consensus.losses().reports)
    if (report.overdue && !sights[size_t(rank)].silent) late |= report.silent;
  return late.without(came_);
}

void Waiting::report(Consensus& consensus, const std::vector<MemberLiveness>& sights) const {
  const int size = int(sights.size());
  const RankBits late = too_late(consensus, sights);
  RankBits silent(size);
  Ranks dead;
  bool overdue = false;
  for (int rank = 0; rank < size; ++rank) {
    if (rank == consensus.rank()) continue;
    const MemberLiveness& sight = sights[size_t(rank)];
    if (sight.dead || consensus.losses().dead.contains(rank)) {
      dead.insert(rank);
      continue;
    }
    if (sight.silent || late.contains(rank)) silent.insert(rank);
    overdue |= late.contains(rank) && expired_;
  }
  consensus.find(std::move(dead), {0, std::move(silent), overdue});
}

void Waiting::update(Consensus& consensus, const std::vector<MemberLiveness>& sights, double now) {
  report(consensus, sights);
  for (const auto& [rank, report] : consensus.losses().reports)
    if (Seen& seen = seen_[rank]; seen.version != report.version) seen = {report.version, now};
  const auto note = [now](std::optional<double>& since, bool holds) {
    since = holds ? std::optional(since.value_or(now)) : std::nullopt;
  };
  note(cut_off_since_, consensus.is_cut_off());
  if (consensus.is_contested()) contested_since_ = std::min(contested_since_, now);
  if (expired_ || now - contested_since_ >= liveness::timers::kStaleReport) consensus.defer_contested(false);
  note(back_since_, consensus.is_holding());
  if (back_since_ && (expired_ || now - *back_since_ >= std::clamp(healing_, liveness::timers::kShortestHealing,
                                                                   liveness::timers::kHealing))) {
    back_since_.reset();
    consensus.release();
  }
}

bool Waiting::gives_up(const Consensus& consensus, const std::vector<MemberLiveness>& sights, double now) const {
  if (!cut_off_since_ || now - *cut_off_since_ < liveness::timers::kNoQuorum) return false;
  if (expired_) return true;
  Losses lasting{consensus.losses().dead, {}};
  for (const auto& [rank, report] : consensus.losses().reports)
    if (now - seen_.at(rank).since >= healing_) lasting.reports[rank] = report;
  Report& own = lasting.reports[consensus.rank()] = {0, RankBits(int(sights.size()))};
  for (size_t rank = 0; rank < sights.size(); ++rank)
    if (sights[rank].silent && sights[rank].silence >= healing_) own.silent.insert(int(rank));
  return find_quorum(lasting, consensus.weights(), consensus.rank()).empty();
}

}  // namespace pycoll::elastic

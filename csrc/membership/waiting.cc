#include "membership/waiting.h"

#include <algorithm>

namespace pycoll::elastic {

// The first deadline counts for all who hear of it. Else the rank whose deadline it was would be the only one to miss
// the late rank, and might be left out in its place.
void Waiting::report(Consensus& consensus, const std::vector<Sight>& sights) const {
  const int size = int(sights.size());
  RankBits too_late(size), silent(size);
  for (const auto& [rank, report] : consensus.losses().reports)
    if (report.overdue && !sights[size_t(rank)].silent) too_late |= report.silent;
  Ranks dead;
  bool overdue = false;
  for (int rank = 0; rank < size; ++rank) {
    if (rank == consensus.rank()) continue;
    const Sight& sight = sights[size_t(rank)];
    if (sight.dead || consensus.losses().dead.contains(rank)) {
      dead.insert(rank);
      continue;
    }
    const bool absent = !came_.contains(rank);
    if (sight.silent || (absent && (expired_ || too_late.contains(rank)))) silent.insert(rank);
    overdue |= absent && expired_;
  }
  consensus.find(std::move(dead), {0, std::move(silent), overdue});
}

void Waiting::look(Consensus& consensus, const std::vector<Sight>& sights, double now) {
  report(consensus, sights);
  for (const auto& [rank, report] : consensus.losses().reports)
    if (Seen& seen = seen_[rank]; seen.version != report.version) seen = {report.version, now};
  const auto note = [now](std::optional<double>& since, bool holds) {
    since = holds ? std::optional(since.value_or(now)) : std::nullopt;
  };
  note(cut_off_since_, consensus.is_cut_off());
  note(back_since_, consensus.is_settling());
  if (back_since_ && (expired_ || now - *back_since_ >= std::clamp(healing_, kHasty, kSettle))) {
    back_since_.reset();
    consensus.settle();
  }
}

bool Waiting::gives_up(const Consensus& consensus, const std::vector<Sight>& sights, double now) const {
  if (!cut_off_since_ || now - *cut_off_since_ < kCutOff) return false;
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

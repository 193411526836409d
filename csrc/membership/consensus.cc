#include "membership/consensus.h"

#include <algorithm>

namespace pycoll::elastic {

void Consensus::find(Ranks dead, Report report) {
  Losses found{std::move(dead), {}};
  const auto last = losses_.reports.find(rank_);
  const bool is_first = last == losses_.reports.end();
  report.version = is_first ? 0 : last->second.version;
  if (is_first ? !report.silent.empty() : report != last->second) {
    ++report.version;
    found.reports[rank_] = std::move(report);
  }
  learn(found);
}

void Consensus::learn(const Losses& losses) {
  if (!losses_.merge(losses)) return;
  has_news_ = true;
  if (members_) return;
  survivors_ = find_quorum(losses_, weights_);
  cut_off_ = !survivors_.contains(rank_) && find_quorum(losses_, weights_, rank_).empty();
  held_ = cut_off_ || (held_ && survivors_.size() + losses_.dead.size() < size_t(size_));
  consider();
}

void Consensus::release() {
  held_ = cut_off_;
  consider();
}

bool Consensus::is_contested() const {
  return !survivors_.empty() && std::ranges::any_of(losses_.reports, [this](const auto& report) {
    return !survivors_.contains(report.first) && !losses_.dead.contains(report.first);
  });
}

void Consensus::defer_contested(bool defers) {
  if (std::exchange(defers_, defers) && !defers) consider();
}

// Updates go to all ranks, with the decision if there is one, since its proposer may have died before others heard it.
// Losses are not queued for a silent rank, which gets them once it is heard again.
std::vector<Multicast> Consensus::take_multicasts() {
  if (std::exchange(has_news_, false)) {
    RankBits to(size_);
    for (int other = 0; other < size_; ++other)
      if (other != rank_ && !losses_.dead.contains(other) && (members_ || !losses_.misses(rank_, other)))
        to.insert(other);
    outgoing_.push_back({to, {members_ ? Kind::decided : Kind::losses, {}, {}, members_.value_or(Ranks{}), losses_}});
  }
  return std::exchange(outgoing_, {});
}

// Only the lowest survivor proposes. Any other proposer learns why from the losses in the refusal.
bool Consensus::proposes(int rank) const {
  return !survivors_.empty() && *survivors_.begin() == rank;
}

// Starts a ballot if this rank is the proposer, and a new one if the survivors have changed since the last.
void Consensus::consider() {
  if (members_) return;
  if (!proposes(rank_) || held_ || (defers_ && is_contested())) {
    phase_ = Phase::idle;
    return;
  }
  if (phase_ != Phase::idle && survivors_ == group_ && ballot_ == promised_) return;
  group_ = survivors_;
  ballot_ = promised_ = {promised_.round + 1, rank_};
  phase_ = Phase::asking;
  replies_ = {rank_};
  found_ = accepted_;
  proposal_ = accepted_members_;
  send_to_group(Kind::ask, {});
  proceed();
}

void Consensus::proceed() {
  if (phase_ == Phase::asking && replies_ == group_) {
    if (found_ == Ballot{}) proposal_ = group_;
    phase_ = Phase::offering;
    replies_ = {rank_};
    accepted_ = ballot_;
    accepted_members_ = proposal_;
    send_to_group(Kind::offer, proposal_);
  }
  if (phase_ != Phase::offering || replies_ != group_) return;
  members_ = proposal_;
  has_news_ = true;
}

// Takes over the decision that another rank tells of.
void Consensus::adopt(int from, const Ranks& members) {
  const bool is_dead = losses_.dead.contains(from);
  // Once a whole quorum has died the rest may decide otherwise, and this rank's acceptance may be part of that.
  if (is_dead && accepted_ != Ballot{} && accepted_members_ != members) return;
  members_ = members;
  // Those whom this rank has asked wait for it, and the sender may not have reached everybody.
  has_news_ |= phase_ != Phase::idle || is_dead || !losses_.reports.empty();
}

void Consensus::on_received(int from, const Message& message) {
  if (message.kind == Kind::decided && !members_) adopt(from, message.members);
  learn(message.losses);
  const Ballot ballot = message.ballot;
  const bool asks = message.kind == Kind::ask || message.kind == Kind::offer;
  if (members_) {
    if (asks) send(from, Kind::decided, {}, {}, *members_);
    return;
  }
  if (asks && (!proposes(from) || ballot < promised_)) return send(from, Kind::refuse, promised_, ballot);
  switch (message.kind) {
    case Kind::ask: promised_ = ballot; return send(from, Kind::promise, ballot, accepted_, accepted_members_);
    case Kind::offer:
      promised_ = accepted_ = ballot;
      accepted_members_ = message.members;
      return send(from, Kind::accept, ballot);
    case Kind::promise:
      if (phase_ != Phase::asking || ballot != ballot_) return;
      if (message.accepted > found_) found_ = message.accepted, proposal_ = message.members;
      replies_.insert(from);
      return proceed();
    case Kind::accept:
      if (phase_ != Phase::offering || ballot != ballot_) return;
      replies_.insert(from);
      return proceed();
    case Kind::refuse:
      promised_ = std::max(promised_, ballot);
      // The silence that was the reason may have been taken back since, so that nothing else would end this ballot.
      if (message.accepted == ballot_) phase_ = Phase::idle;
      return consider();
    default: return;
  }
}

void Consensus::send(int to, Kind kind, Ballot ballot, Ballot accepted, const Ranks& members) {
  outgoing_.push_back({RankBits(size_), {kind, ballot, accepted, members, losses_}});
  outgoing_.back().to.insert(to);
}

void Consensus::send_to_group(Kind kind, const Ranks& members) {
  outgoing_.push_back({RankBits(size_), {kind, ballot_, {}, members, losses_}});
  for (const int member : group_)
    if (member != rank_) outgoing_.back().to.insert(member);
}

}  // namespace pycoll::elastic

#include "membership/consensus.h"

#include <algorithm>

namespace pycoll::elastic {

void Consensus::find_dead(int rank) {
  Losses found;
  found.dead.insert(rank);
  learn(found);
}

void Consensus::find_silent(int rank) {
  Losses found;
  found.add_silence(rank_, rank);
  learn(found);
}

// News is told to all, with the decision if there is one: who has decided may have died before others heard of it.
void Consensus::learn(const Losses& losses) {
  if (!losses_.merge(losses)) return;
  tell_all();
  consider();
}

void Consensus::tell_all() {
  for (int other = 0; other < size_; ++other)
    if (other != rank_ && !losses_.dead.contains(other))
      send(other, members_ ? Kind::decided : Kind::losses, {}, {}, members_.value_or(Ranks{}));
}

// Any two groups that may go on have a rank in common, or of one of them nobody lives: more than half of all weight,
// half of it with the lowest, or all that live.
bool Consensus::may_go_on(const Ranks& group) const {
  int64_t lead = 0;  // over all others
  for (int rank = 0; rank < size_; ++rank) lead += weights_[size_t(rank)] * (group.contains(rank) ? 1 : -1);
  return lead > 0 || (lead == 0 && group.contains(0)) || group.size() + losses_.dead.size() == size_t(size_);
}

// Only one at a time: who asks wrongly learns why from the losses that the answer brings.
bool Consensus::proposes(int rank) const {
  const Ranks group = losses_.survivors(weights_);
  return !group.empty() && *group.begin() == rank;
}

bool Consensus::is_cut_off() const {
  const Ranks group = losses_.survivors(weights_);
  return !members_ && (!group.contains(rank_) || !may_go_on(group));
}

// Proposes if that is this rank's to do, anew if the survivors are not those any more who were asked.
void Consensus::consider() {
  if (members_) return;
  Ranks group = losses_.survivors(weights_);
  if (!proposes(rank_) || !may_go_on(group)) {
    phase_ = Phase::idle;
    return;
  }
  if (phase_ != Phase::idle && group == group_ && ballot_ == promised_) return;
  group_ = std::move(group);
  ballot_ = promised_ = {promised_.round + 1, rank_};
  phase_ = Phase::asking;
  replies_ = {rank_};
  found_ = accepted_;
  proposal_ = accepted_members_;
  for (const int member : group_)
    if (member != rank_) send(member, Kind::ask, ballot_);
  proceed();
}

void Consensus::proceed() {
  if (phase_ == Phase::asking && replies_ == group_) {
    if (found_ == Ballot{}) proposal_ = group_;
    phase_ = Phase::offering;
    replies_ = {rank_};
    accepted_ = ballot_;
    accepted_members_ = proposal_;
    for (const int member : group_)
      if (member != rank_) send(member, Kind::offer, ballot_, {}, proposal_);
  }
  if (phase_ != Phase::offering || replies_ != group_) return;
  members_ = proposal_;
  tell_all();
}

void Consensus::hear(int from, const Message& message) {
  if (message.kind == Kind::decided && !members_) {
    members_ = message.members;
    if (phase_ != Phase::idle) tell_all();  // those whom this rank has asked wait for it
  }
  learn(message.losses);
  const Ballot ballot = message.ballot;
  const bool asks = message.kind == Kind::ask || message.kind == Kind::offer;
  if (members_) {
    if (asks) send(from, Kind::decided, {}, {}, *members_);
    return;
  }
  if (asks && (!proposes(from) || ballot < promised_)) return send(from, Kind::refuse, promised_);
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
    case Kind::refuse: promised_ = std::max(promised_, ballot); return consider();
    default: return;
  }
}

void Consensus::send(int to, Kind kind, Ballot ballot, Ballot accepted, const Ranks& members) {
  outgoing_.emplace_back(to, Message{kind, ballot, accepted, members, losses_});
}

}  // namespace pycoll::elastic

#include "membership/membership.h"

#include <algorithm>
#include <numeric>

#include "core/error.h"
#include "core/interrupt.h"
#include "membership/coding.h"

namespace pycoll::elastic {
namespace {

constexpr double kLook = 0.02;  // seconds between two looks at who lives
constexpr double kLast = 5;     // that an agreement may take after its deadline

}  // namespace

Membership::Membership(std::shared_ptr<Transport> transport)
    : transport_(transport), mailbox_(std::move(transport)), members_(size_t(transport_->size())) {
  std::iota(members_.begin(), members_.end(), 0);
}

int Membership::place_of(int rank, const std::vector<int>& members) const {
  const auto found = std::lower_bound(members.begin(), members.end(), rank);
  return found != members.end() && *found == rank ? int(found - members.begin()) : -1;
}

std::string Membership::name_of(int rank) const {
  const Member& member = transport_->peers().member(rank);
  return concat("rank ", member.world_rank, " on host ", member.host);
}

// The next letter of this generation. Those of the last one are answered here, and older ones dropped.
std::optional<Letter> Membership::next(double seconds) {
  const auto due = [this](const Letter& letter) { return letter.generation <= generation_; };
  const auto kept = std::find_if(early_.begin(), early_.end(), due);
  std::optional<Letter> letter;
  if (kept != early_.end()) {
    letter = std::move(*kept);
    early_.erase(kept);
  } else {
    letter = mailbox_.next(seconds);
  }
  if (!letter) return {};
  if (!due(*letter)) {
    early_.push_back(std::move(*letter));
    return {};
  }
  if (letter->generation == generation_ && place_of(letter->from, members_) >= 0) return letter;
  hear_late(*letter);
  return {};
}

void Membership::hear_late(const Letter& letter) {
  const int from = place_of(letter.from, last_members_);
  if (!last_consensus_ || letter.generation + 1 != generation_ || letter.kind != Kind::consensus || from < 0) {
    ++dropped_;
    return;
  }
  last_consensus_->hear(from, decode(letter.bytes, int(last_members_.size())));
  post(*last_consensus_, letter.generation, last_members_);
}

void Membership::post(Consensus& consensus, uint32_t generation, const std::vector<int>& members) {
  for (const auto& [to, message] : consensus.take_outgoing())
    mailbox_.send(members[size_t(to)], generation, Kind::consensus, encode(message));
}

// A process that a debugger holds is waited for until the deadline.
std::vector<Sight> Membership::look_around(const Waiting& waiting) const {
  Peers& peers = transport_->peers();
  std::vector<Sight> sights(members_.size());
  for (size_t place = 0; place < members_.size(); ++place) {
    if (members_[place] == transport_->rank()) continue;
    const Life life = peers.life(members_[place]);
    const bool silent = life == Life::silent || (life == Life::stopped && waiting.has_expired());
    sights[place] = {life == Life::gone, silent, silent ? peers.silence(members_[place]) : 0};
  }
  return sights;
}

void Membership::give_up(const Consensus& consensus) const {
  const int self = place_of(transport_->rank(), members_);
  const Losses& losses = consensus.losses();
  if (consensus.members() || transport_->peers().is_excluded())
    throw PartitionLost(concat("shrink: ", name_of(transport_->rank()),
                               " may not go on: the others have gone on without it, as it was silent or late"));
  std::string lost;
  for (int place = 0; place < int(members_.size()); ++place)
    if (losses.dead.contains(place) || losses.misses(self, place) || losses.misses(place, self))
      lost += concat(lost.empty() ? "" : ", ", name_of(members_[size_t(place)]));
  throw PartitionLost(concat("shrink: ", name_of(transport_->rank()), " may not go on: it does not hear ",
                             lost.empty() ? "all others" : lost, ", and of the last ", members_.size(),
                             " ranks more than half have to hear each other (by PYCOLL_WEIGHT, where it is set)"));
}

// To be caught by whoever makes the next group.
void Membership::begin_anew(int lost, const char* why) const {
  const Member& member = transport_->peers().member(lost);
  throw PeerFailed(concat("shrink: ", name_of(lost), " ", why, " while the next group was made"), member.world_rank,
                   member.host, "");
}

// One that has come and left may have been excluded, which says nothing about the need for an agreement.
bool Membership::has_absent_left(const Waiting& waiting) const {
  for (int place = 0; place < int(members_.size()); ++place)
    if (!waiting.came().contains(place) && transport_->peers().has_closed(members_[size_t(place)])) return true;
  return false;
}

// Returns when the consensus has a decision.
void Membership::decide(Consensus& consensus, Deadline deadline, double healing, bool optional) {
  Waiting waiting(int(members_.size()), healing);
  const Deadline last = Deadline::after(deadline.left() + kLast);
  double looked = 0;
  std::vector<Sight> sights(members_.size());
  bool quiet = false;  // all that has come was read: who has ended may have said more before
  while (!consensus.members()) {
    if (const double now = Deadline::now(); quiet && now - looked > kLook) {
      looked = now;
      if (deadline.passed()) waiting.expire();
      sights = look_around(waiting);
      const bool is_needless = optional && has_absent_left(waiting);
      // Only after the look: those who went on without this rank have said so before they left.
      if (transport_->peers().is_excluded()) give_up(consensus);
      waiting.look(consensus, sights, now);
      if (consensus.members()) return;
      const bool gives_up = waiting.gives_up(consensus, sights, now);
      if ((is_needless && consensus.is_cut_off()) || (optional && gives_up && waiting.has_expired()))
        throw Timeout(concat("shrink: too few ranks have come to agree with ", name_of(transport_->rank())));
      if (gives_up) give_up(consensus);
      poll_interrupt();
      PYCOLL_CHECK_AS(Timeout, !last.passed(), "shrink: ", name_of(transport_->rank()),
                      " passed its timeout while ranks agreed on who goes on");
    }
    if (quiet) post(consensus, generation_, members_);
    const std::optional<Letter> letter = next(quiet ? kLook : 0);
    quiet = !letter;
    if (quiet || letter->kind == Kind::gathered) continue;
    const int from = place_of(letter->from, members_);
    waiting.note_arrival(from);
    // An answer that still called the sender silent would make a rank that has just woken up go on without this one.
    if (Sight& sight = sights[size_t(from)]; sight.silent && transport_->peers().life(letter->from) == Life::alive) {
      sight = {};
      waiting.look(consensus, sights, Deadline::now());
    }
    if (letter->kind == Kind::consensus) consensus.hear(from, decode(letter->bytes, int(members_.size())));
  }
}

void Membership::agree(Deadline deadline, double healing, bool optional) {
  Peers& peers = transport_->peers();
  Weights weights;
  for (const int member : members_) weights.push_back(peers.member(member).weight);
  Consensus consensus(place_of(transport_->rank(), members_), std::move(weights));
  for (const int member : members_)
    if (member != transport_->rank()) mailbox_.send(member, generation_, Kind::came, "");
  consensus.begin();
  post(consensus, generation_, members_);
  decide(consensus, deadline, healing, optional);
  if (peers.is_excluded()) give_up(consensus);
  post(consensus, generation_, members_);
  if (!consensus.members()->contains(consensus.rank())) give_up(consensus);
  has_strays_ = false;
  for (int place = 0; place < int(members_.size()); ++place) {
    if (consensus.members()->contains(place) || consensus.losses().dead.contains(place)) continue;
    peers.exclude(members_[size_t(place)]);
    has_strays_ = true;
  }
  last_members_ = members_;
  members_.clear();
  for (const int place : *consensus.members()) members_.push_back(last_members_[size_t(place)]);
  last_consensus_ = std::move(consensus);
  gathered_.assign(members_.size(), {});
  ++generation_;
}

std::vector<std::string> Membership::allgather(const std::string& mine, Deadline deadline) {
  const size_t self = size_t(place_of(transport_->rank(), members_));
  for (const int member : members_)
    if (member != transport_->rank()) mailbox_.send(member, generation_, Kind::gathered, mine);
  // What is on its way from here moves on only while this rank is here, too.
  const auto is_open = [&](size_t place) {
    return place != self && (gathered_[place].empty() || !mailbox_.has_sent(members_[place]));
  };
  const Deadline last = Deadline::after(deadline.left() + kLast);  // The agreement may have waited until the deadline.
  for (double looked = Deadline::now();;) {
    size_t awaited = 0;
    while (awaited < members_.size() && !is_open(awaited)) ++awaited;
    if (awaited == members_.size()) break;
    if (const double now = Deadline::now(); now - looked > kLook) {
      looked = now;
      poll_interrupt();
      if (transport_->peers().is_excluded()) begin_anew(transport_->rank(), "was left out");
      // A member that has done its part may end. One that is silent would fail the next group, and may be what the
      // awaited one waits for. The next agreement keeps it if it is heard again by then.
      for (size_t place = 0; place < members_.size(); ++place) {
        const Life life = place == self ? Life::alive : transport_->peers().life(members_[place]);
        if (life == Life::silent || (life == Life::gone && is_open(place))) begin_anew(members_[place], "was lost");
      }
      PYCOLL_CHECK_AS(Timeout, !last.passed(), "shrink: ", name_of(transport_->rank()),
                      " passed its timeout waiting for ", name_of(members_[awaited]));
    }
    std::optional<Letter> letter = next(kLook);
    if (!letter) continue;
    const int from = letter->from;
    if (letter->kind != Kind::gathered) {
      early_.push_front(std::move(*letter));
      begin_anew(from, "has lost another rank");
    }
    gathered_[size_t(place_of(from, members_))].push_back(std::move(letter->bytes));
  }
  std::vector<std::string> all;
  for (size_t place = 0; place < members_.size(); ++place) {
    if (place != self) {
      all.push_back(std::move(gathered_[place].front()));
      gathered_[place].pop_front();
    } else {
      all.push_back(mine);
    }
  }
  return all;
}

}  // namespace pycoll::elastic

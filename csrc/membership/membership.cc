#include "membership/membership.h"

#include <algorithm>
#include <numeric>

#include "core/error.h"
#include "core/interrupt.h"
#include "membership/coding.h"
#include "pattern/dissemination.h"
#include "pattern/many_ranks.h"

namespace pycoll::elastic {
namespace {

namespace timers = liveness::timers;

// Returns the number of ranks per core on this host.
double sharers(const Peers& peers) {
  double local_ranks = 0;
  for (int rank = 0; rank < peers.size(); ++rank)
    local_ranks += peers.member(rank).host == peers.member(peers.rank()).host;
  return local_ranks / std::max(1u, std::thread::hardware_concurrency());
}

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

// Returns the next letter of this generation. Those of the last one are answered here, and older ones dropped.
std::optional<MembershipMessage> Membership::next(double seconds) {
  const auto due = [this](const MembershipMessage& letter) { return letter.generation <= generation_; };
  const auto kept = std::find_if(early_.begin(), early_.end(), due);
  std::optional<MembershipMessage> letter;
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

void Membership::hear_late(const MembershipMessage& letter) {
  const int from = last_ ? place_of(letter.from, last_->members) : -1;
  const bool is_agreement = letter.kind == Kind::consensus || letter.kind == Kind::gossip;
  if (from < 0 || letter.generation != last_->generation || !is_agreement) {
    ++dropped_;
    return;
  }
  last_->agreement.on_received(*last_, from, letter.kind, letter.bytes, Deadline::now());
  last_->agreement.post(*last_);
}

// Returns the indices of all members but this one.
Ranks Membership::others() const {
  Ranks places;
  for (size_t place = 0; place < members_.size(); ++place)
    if (members_[place] != transport_->rank()) places.insert(places.end(), int(place));
  return places;
}

// A process that a debugger holds is waited for until the deadline.
MemberLiveness Membership::Election::look_at(int place) {
  Peers& peers = owner.transport_->peers();
  const int rank = members[size_t(place)];
  const ProcessLiveness life = peers.life(rank);
  const bool silent =
      life == ProcessLiveness::silent || (life == ProcessLiveness::stopped && agreement.waiting().has_expired());
  return {life == ProcessLiveness::gone, silent, silent ? peers.silence(rank) : 0};
}

std::vector<int> Membership::Election::suspects() {
  std::vector<int> places;
  for (const int rank : owner.transport_->peers().suspects())
    if (const int place = owner.place_of(rank, members); place >= 0) places.push_back(place);
  return places;
}

void Membership::give_up(const Consensus& consensus) const {
  const int self = place_of(transport_->rank(), members_);
  const Losses& losses = consensus.losses();
  if (consensus.members() || transport_->peers().is_excluded())
    throw PartitionLost(concat("shrink: ", name_of(transport_->rank()),
                               " cannot continue: the other ranks excluded it because it was unresponsive or late"));
  std::string lost;
  for (int place = 0; place < int(members_.size()); ++place)
    if (losses.dead.contains(place) || losses.misses(self, place) || losses.misses(place, self))
      lost += concat(lost.empty() ? "" : ", ", name_of(members_[size_t(place)]));
  throw PartitionLost(concat("shrink: ", name_of(transport_->rank()),
                             " cannot continue without a quorum: it cannot reach ",
                             lost.empty() ? "the other ranks" : lost, ", and a majority of the last ", members_.size(),
                             " ranks must reach each other (weighted by PYCOLL_WEIGHT, if set)"));
}

// Raises PeerFailed, which the creator of the next group catches in order to agree again.
void Membership::begin_anew(int lost, const char* why) const {
  const Member& member = transport_->peers().member(lost);
  throw PeerFailed(concat("shrink: ", name_of(lost), " ", why, " while the new group was being created"),
                   member.world_rank, member.host, "");
}

// Whether a rank has left without joining the agreement. One that joined first may have been excluded, which says
// nothing about the need for an agreement.
bool Membership::has_absent_left(const Waiting& waiting) const {
  for (int place = 0; place < int(members_.size()); ++place)
    if (!waiting.came().contains(place) && transport_->peers().has_closed(members_[size_t(place)])) return true;
  return false;
}

// Returns when the consensus has a decision.
void Membership::decide(Election& election, Deadline deadline, bool optional) {
  Agreement& agreement = election.agreement;
  const Consensus& consensus = agreement.consensus();
  const Waiting& waiting = agreement.waiting();
  const double poll_seconds = agreement.poll_interval();
  const Deadline final_deadline = Deadline::after(deadline.left() + timers::kOvertime);
  const double pause = std::max(timers::kBatchPerMember * double(members_.size()),
                                timers::kBatchPerSharer * sharers(transport_->peers()));
  double last_poll = 0;
  bool is_drained = false;  // All letters were read, which matters since a dead rank may have sent some.
  while (!consensus.members()) {
    if (const double now = Deadline::now(); is_drained && now - last_poll > poll_seconds) {
      last_poll = now;
      if (deadline.passed()) agreement.expire();
      agreement.update(election, now);
      const bool is_needless = optional && has_absent_left(waiting);
      // This comes after the probe, since ranks that went on without this one have said so before they left.
      if (transport_->peers().is_excluded()) give_up(consensus);
      agreement.report(now);
      if (consensus.members()) return;
      const bool gives_up = agreement.gives_up(now);
      if ((is_needless && consensus.is_cut_off()) || (optional && gives_up && waiting.has_expired()))
        throw Timeout(concat("shrink: too few ranks arrived to form a quorum with ", name_of(transport_->rank())));
      if (gives_up) give_up(consensus);
      poll_interrupt();
      PYCOLL_CHECK_AS(Timeout, !final_deadline.passed(), "shrink: ", name_of(transport_->rank()),
                      " timed out waiting for consensus on the new membership");
    }
    if (is_drained && agreement.post(election)) {
      rest(pause);
      is_drained = false;
    }
    const std::optional<MembershipMessage> letter = next(is_drained ? poll_seconds : 0);
    is_drained = !letter;
    if (is_drained || letter->kind == Kind::gathered) continue;
    agreement.on_received(election, place_of(letter->from, members_), letter->kind, letter->bytes, Deadline::now());
  }
}

void Membership::agree(Deadline deadline, double healing, bool optional) {
  Peers& peers = transport_->peers();
  Weights weights;
  for (const int member : members_) weights.push_back(peers.member(member).weight);
  Election election(*this, {place_of(transport_->rank(), members_), std::move(weights), healing});
  const Consensus& consensus = election.agreement.consensus();
  election.agreement.begin(election);
  decide(election, deadline, optional);
  if (peers.is_excluded()) give_up(consensus);
  election.agreement.post(election);
  if (!consensus.members()->contains(consensus.rank())) give_up(consensus);
  has_strays_ = false;
  for (int place = 0; place < int(members_.size()); ++place) {
    if (consensus.members()->contains(place) || consensus.losses().dead.contains(place)) continue;
    peers.exclude(members_[size_t(place)]);
    has_strays_ = true;
  }
  members_.clear();
  for (const int place : *consensus.members()) members_.push_back(election.members[size_t(place)]);
  last_.emplace(std::move(election));
  gathered_.clear();
  ++generation_;
}

// Among many members by dissemination: before each round a rank has the bytes of itself and of those just below it.
std::vector<std::string> Membership::allgather(const std::string& mine, Deadline deadline) {
  const int size = int(members_.size()), self = place_of(transport_->rank(), members_);
  // The agreement may have waited until the deadline.
  const Deadline final_deadline = Deadline::after(deadline.left() + timers::kOvertime);
  std::vector<std::string> all(members_.size());
  all[size_t(self)] = mine;
  if (!pattern::are_many(size)) {
    for (auto& [place, bytes] : exchange(others(), mine, others(), final_deadline))
      all[size_t(place)] = std::move(bytes);
    return all;
  }
  const pattern::Dissemination graph{self, size};
  const auto below = [&](int distance) -> std::string& { return all[size_t((self + size - distance) % size)]; };
  // Gossip may have flowed backwards too, and its sender waits until it is received.
  for (int round = 0; round < graph.rounds(); ++round)
    for (const int place : {graph.below(round), graph.above(round)}) mailbox_.listen_to(members_[size_t(place)]);
  for (int round = 0; round < graph.rounds(); ++round) {
    Writer writer;
    for (int i = 0; i < graph.blocks(round); ++i) writer.put(below(i));
    const auto received = exchange({graph.above(round)}, writer.take(), {graph.below(round)}, final_deadline);
    Reader reader(received.begin()->second, size);
    for (int i = 0; i < graph.blocks(round); ++i) below(graph.distance(round) + i) = reader.text();
    reader.end();
  }
  return all;
}

// Sends the bytes to the members `to`, and returns those of the members `from`. Both are given by index.
std::map<int, std::string> Membership::exchange(const Ranks& to, const std::string& bytes, const Ranks& from,
                                                Deadline deadline) {
  for (const int place : from) mailbox_.listen_to(members_[size_t(place)]);
  for (const int place : to) mailbox_.send(members_[size_t(place)], generation_, Kind::gathered, bytes);
  Ranks partners = from;
  partners.insert(to.begin(), to.end());
  // Outgoing letters advance only while this rank stays in this loop, so it waits for them too.
  const auto is_open = [&](int place) {
    return (from.contains(place) && gathered_[place].empty()) || !mailbox_.has_sent(members_[size_t(place)]);
  };
  const double poll_seconds = last_ ? last_->agreement.poll_interval() : timers::kPoll;
  for (double last_poll = Deadline::now();;) {
    const auto awaited = std::ranges::find_if(partners, is_open);
    if (awaited == partners.end()) break;
    if (const double now = Deadline::now(); now - last_poll > poll_seconds) {
      last_poll = now;
      poll_interrupt();
      if (transport_->peers().is_excluded()) begin_anew(transport_->rank(), "was excluded");
      // A member that has done its part may end. One that is silent would fail the next group, and may be what the
      // awaited one waits for. The next agreement keeps it if it is heard again by then.
      for (const int place : partners) {
        const int rank = members_[size_t(place)];
        const ProcessLiveness life = transport_->peers().life(rank);
        if (life == ProcessLiveness::silent || (life == ProcessLiveness::gone && is_open(place)))
          begin_anew(rank, "was lost");
      }
      PYCOLL_CHECK_AS(Timeout, !deadline.passed(), "shrink: ", name_of(transport_->rank()), " timed out waiting for ",
                      name_of(members_[size_t(*awaited)]));
    }
    std::optional<MembershipMessage> letter = next(poll_seconds);
    if (!letter) continue;
    const int sender = letter->from;
    if (letter->kind != Kind::gathered) {
      early_.push_front(std::move(*letter));
      begin_anew(sender, "has lost another rank");
    }
    gathered_[place_of(sender, members_)].push_back(std::move(letter->bytes));
  }
  std::map<int, std::string> all;
  for (const int place : from) {
    all[place] = std::move(gathered_[place].front());
    gathered_[place].pop_front();
  }
  return all;
}

}  // namespace pycoll::elastic

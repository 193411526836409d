#include "membership/membership.h"

#include <algorithm>
#include <numeric>

#include "core/error.h"
#include "core/interrupt.h"
#include "membership/coding.h"
#include "membership/neighbours.h"
#include "pattern/dissemination.h"
#include "pattern/many_ranks.h"

namespace pycoll::elastic {
namespace {

constexpr double kLook = 0.02;  // seconds between two looks at who lives
constexpr double kLast = 5;     // that an agreement may take after its deadline
// Seconds for each member. Among many a look costs more, and news is worth collecting before it is passed on.
constexpr double kLookPerMember = 500e-6, kPausePerMember = 4e-6;
// Seconds after which a rank looks for itself at those whom others do not hear. Mostly the decision comes sooner.
constexpr double kHearsay = 1;

double seconds_between_looks(const std::vector<int>& members) {
  return std::max(kLook, kLookPerMember * double(members.size()));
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
  const int from = last_ ? place_of(letter.from, last_->members) : -1;
  const bool counts = letter.kind == Kind::consensus || letter.kind == Kind::gossip;
  if (from < 0 || letter.generation != last_->generation || !counts) {
    ++dropped_;
    return;
  }
  hear(*last_, from, letter);
  post(*last_);
}

void Membership::hear(Agreement& agreement, int from, const Letter& letter) {
  if (letter.kind == Kind::consensus)
    agreement.consensus.hear(from, decode(letter.bytes, int(agreement.members.size())));
  else if (letter.kind == Kind::gossip && agreement.gossip)
    agreement.gossip->hear(from, letter.bytes, agreement.consensus);
}

// Before the decision it sends one packet, to the neighbours in turn, so that the next one has the news of the meantime
// too; true if it has. Packets are not piled up for a neighbour that does not take them.
bool Membership::post(Agreement& agreement) {
  auto& [generation, members, consensus, gossip, turn, hearsay] = agreement;
  if (!gossip) {
    for (const auto& [to, message] : consensus.take_outgoing())
      mailbox_.send(members[size_t(to)], generation, Kind::consensus, encode(message));
    return false;
  }
  gossip->collect(consensus);
  const Neighbours neighbours(consensus.rank(), int(members.size()), consensus.losses());
  for (const int place : neighbours.below) mailbox_.listen_to(members[size_t(place)]);
  for (size_t i = 0; i < neighbours.above.size(); ++i) {
    const auto next = neighbours.above.upper_bound(turn);
    turn = next == neighbours.above.end() ? *neighbours.above.begin() : *next;
    const int to = members[size_t(turn)];
    const bool takes = consensus.members() || mailbox_.has_sent(to);
    if (!takes || consensus.losses().dead.contains(turn) || !gossip->has_news_for(turn)) continue;
    mailbox_.send(to, generation, Kind::gossip, gossip->packet_for(turn));
    if (!consensus.members()) return true;
  }
  return false;
}

// The places of all members but this one.
Ranks Membership::others() const {
  Ranks places;
  for (size_t place = 0; place < members_.size(); ++place)
    if (members_[place] != transport_->rank()) places.insert(places.end(), int(place));
  return places;
}

// A look at a rank may take a connection. Every rank is some other's neighbour, and the gossip tells the rest.
Ranks Membership::worth_a_look(Agreement& agreement, double now) const {
  if (!agreement.gossip) return others();
  const Consensus& consensus = agreement.consensus;
  Neighbours neighbours(consensus.rank(), int(members_.size()), consensus.losses());
  Ranks places = std::move(neighbours.above);
  places.merge(neighbours.below), places.merge(neighbours.ahead);
  if (neighbours.reported.empty() || agreement.hearsay == 0) agreement.hearsay = neighbours.reported.empty() ? 0 : now;
  neighbours.reported.each([&](int place) {
    if (now - agreement.hearsay > kHearsay || consensus.losses().misses(consensus.rank(), place)) places.insert(place);
  });
  places.erase(consensus.rank());
  return places;
}

// A process that a debugger holds is waited for until the deadline.
std::vector<Sight> Membership::look_around(const Ranks& places, const Waiting& waiting) const {
  Peers& peers = transport_->peers();
  std::vector<Sight> sights(members_.size());
  for (const int place : places) {
    const int rank = members_[size_t(place)];
    const Life life = peers.life(rank);
    const bool silent = life == Life::silent || (life == Life::stopped && waiting.has_expired());
    sights[size_t(place)] = {life == Life::gone, silent, silent ? peers.silence(rank) : 0};
  }
  return sights;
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

// To be caught by whoever makes the next group.
void Membership::begin_anew(int lost, const char* why) const {
  const Member& member = transport_->peers().member(lost);
  throw PeerFailed(concat("shrink: ", name_of(lost), " ", why, " while the new group was being created"),
                   member.world_rank, member.host, "");
}

// One that has come and left may have been excluded, which says nothing about the need for an agreement.
bool Membership::has_absent_left(const Waiting& waiting) const {
  for (int place = 0; place < int(members_.size()); ++place)
    if (!waiting.came().contains(place) && transport_->peers().has_closed(members_[size_t(place)])) return true;
  return false;
}

// Returns when the consensus has a decision.
void Membership::decide(Agreement& agreement, Deadline deadline, double healing, bool optional) {
  Consensus& consensus = agreement.consensus;
  const double look = seconds_between_looks(members_);
  Waiting waiting(int(members_.size()), healing);
  const Deadline last = Deadline::after(deadline.left() + kLast);
  double looked = 0;
  std::vector<Sight> sights(members_.size());
  bool quiet = false;  // all that has come was read: who has ended may have said more before
  while (!consensus.members()) {
    if (const double now = Deadline::now(); quiet && now - looked > look) {
      looked = now;
      if (deadline.passed()) waiting.expire();
      sights = look_around(worth_a_look(agreement, now), waiting);
      const bool is_needless = optional && has_absent_left(waiting);
      // Only after the look: those who went on without this rank have said so before they left.
      if (transport_->peers().is_excluded()) give_up(consensus);
      waiting.look(consensus, sights, now);
      if (consensus.members()) return;
      const bool gives_up = waiting.gives_up(consensus, sights, now);
      if ((is_needless && consensus.is_cut_off()) || (optional && gives_up && waiting.has_expired()))
        throw Timeout(concat("shrink: too few ranks arrived to form a quorum with ", name_of(transport_->rank())));
      if (gives_up) give_up(consensus);
      poll_interrupt();
      PYCOLL_CHECK_AS(Timeout, !last.passed(), "shrink: ", name_of(transport_->rank()),
                      " timed out waiting for consensus on the new membership");
    }
    if (quiet && post(agreement)) {
      rest(kPausePerMember * double(members_.size()));
      quiet = false;
    }
    const std::optional<Letter> letter = next(quiet ? look : 0);
    quiet = !letter;
    if (quiet || letter->kind == Kind::gathered) continue;
    const int from = place_of(letter->from, members_);
    waiting.note_arrival(from);
    // An answer that still called the sender silent would make a rank that has just woken up go on without this one.
    if (Sight& sight = sights[size_t(from)]; sight.silent && transport_->peers().life(letter->from) == Life::alive) {
      sight = {};
      waiting.look(consensus, sights, Deadline::now());
    }
    hear(agreement, from, *letter);
    if (agreement.gossip) waiting.note_arrivals(agreement.gossip->came());
  }
}

void Membership::agree(Deadline deadline, double healing, bool optional) {
  Peers& peers = transport_->peers();
  Weights weights;
  for (const int member : members_) weights.push_back(peers.member(member).weight);
  Agreement agreement{generation_, members_, {place_of(transport_->rank(), members_), std::move(weights)}};
  Consensus& consensus = agreement.consensus;
  if (pattern::are_many(int(members_.size()))) {
    agreement.gossip.emplace(consensus.rank(), int(members_.size()));
  } else {
    for (const int place : others()) {
      mailbox_.listen_to(members_[size_t(place)]);
      mailbox_.send(members_[size_t(place)], generation_, Kind::came, "");
    }
  }
  consensus.begin();
  post(agreement);
  decide(agreement, deadline, healing, optional);
  if (peers.is_excluded()) give_up(consensus);
  post(agreement);
  if (!consensus.members()->contains(consensus.rank())) give_up(consensus);
  has_strays_ = false;
  for (int place = 0; place < int(members_.size()); ++place) {
    if (consensus.members()->contains(place) || consensus.losses().dead.contains(place)) continue;
    peers.exclude(members_[size_t(place)]);
    has_strays_ = true;
  }
  members_.clear();
  for (const int place : *consensus.members()) members_.push_back(agreement.members[size_t(place)]);
  last_ = std::move(agreement);
  gathered_.clear();
  ++generation_;
}

// Among many members by dissemination: before each round a rank has the bytes of itself and of those just below it.
std::vector<std::string> Membership::allgather(const std::string& mine, Deadline deadline) {
  const int size = int(members_.size()), self = place_of(transport_->rank(), members_);
  const Deadline last = Deadline::after(deadline.left() + kLast);  // The agreement may have waited until the deadline.
  std::vector<std::string> all(members_.size());
  all[size_t(self)] = mine;
  if (!pattern::are_many(size)) {
    for (auto& [place, bytes] : exchange(others(), mine, others(), last)) all[size_t(place)] = std::move(bytes);
    return all;
  }
  const pattern::Dissemination graph{self, size};
  const auto below = [&](int distance) -> std::string& { return all[size_t((self + size - distance) % size)]; };
  for (int round = 0; round < graph.rounds(); ++round) mailbox_.listen_to(members_[size_t(graph.below(round))]);
  for (int round = 0; round < graph.rounds(); ++round) {
    Writer writer;
    for (int i = 0; i < graph.blocks(round); ++i) writer.put(below(i));
    const auto came = exchange({graph.above(round)}, writer.take(), {graph.below(round)}, last);
    Reader reader(came.begin()->second, size);
    for (int i = 0; i < graph.blocks(round); ++i) below(graph.distance(round) + i) = reader.text();
    reader.end();
  }
  return all;
}

// Sends the bytes to some members, and returns those of others. Both are given by their places.
std::map<int, std::string> Membership::exchange(const Ranks& to, const std::string& bytes, const Ranks& from,
                                                Deadline deadline) {
  for (const int place : from) mailbox_.listen_to(members_[size_t(place)]);
  for (const int place : to) mailbox_.send(members_[size_t(place)], generation_, Kind::gathered, bytes);
  Ranks partners = from;
  partners.insert(to.begin(), to.end());
  // What is on its way from here moves on only while this rank is here, too.
  const auto is_open = [&](int place) {
    return (from.contains(place) && gathered_[place].empty()) || !mailbox_.has_sent(members_[size_t(place)]);
  };
  const double look = seconds_between_looks(members_);
  for (double looked = Deadline::now();;) {
    const auto awaited = std::ranges::find_if(partners, is_open);
    if (awaited == partners.end()) break;
    if (const double now = Deadline::now(); now - looked > look) {
      looked = now;
      poll_interrupt();
      if (transport_->peers().is_excluded()) begin_anew(transport_->rank(), "was excluded");
      // A member that has done its part may end. One that is silent would fail the next group, and may be what the
      // awaited one waits for. The next agreement keeps it if it is heard again by then.
      for (const int place : partners) {
        const int rank = members_[size_t(place)];
        const Life life = transport_->peers().life(rank);
        if (life == Life::silent || (life == Life::gone && is_open(place))) begin_anew(rank, "was lost");
      }
      PYCOLL_CHECK_AS(Timeout, !deadline.passed(), "shrink: ", name_of(transport_->rank()), " timed out waiting for ",
                      name_of(members_[size_t(*awaited)]));
    }
    std::optional<Letter> letter = next(look);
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

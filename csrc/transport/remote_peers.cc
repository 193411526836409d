#include "transport/remote_peers.h"

#include <sched.h>

#include <algorithm>
#include <cmath>
#include <unordered_map>
#include <utility>

#include "pattern/dissemination.h"
#include "pattern/many_ranks.h"

namespace pycoll {
namespace {

// Between a rank's word that it has left and the failure of who waits for it: what it sent before may be on its way.
constexpr double kLastMessages = 0.2;
constexpr double kAnswers = 0.3;   // that peers get to say how far they are, once time is up
constexpr double kOutcome = 0.25;  // after a death in a collective, before ranks are asked whether they have begun it
constexpr double kPause = 1;       // of silence, as of a fork, that does not explain why an operation's time is up
constexpr int kLooks = 16;         // at ranks of other nodes in one look around, where any is waited for

}  // namespace

RemotePeers::RemotePeers(Link& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
                         std::shared_ptr<Peers> node)
    : Peers(rank, std::move(members)),
      link_(link),
      addresses_(std::move(addresses)),
      node_(std::move(node)),
      wide_(link.is_sparse() && size() > pattern::kFewRanks),
      node_rank_(size_t(size()), -1),
      patience_(link.limits().patience),
      words_(size_t(size())) {
  std::unordered_map<int, int> in_node;
  for (int i = 0; node_ && i < node_->size(); ++i) in_node[node_->world_rank(i)] = i;
  for (int peer = 0; peer < size(); ++peer)
    if (const auto found = in_node.find(world_rank(peer)); found != in_node.end())
      node_rank_[size_t(peer)] = found->second;
  for (const LinkAddress& member : addresses_) link_.take_back(member.rank);
  link_.serve(address(rank).inbox, this);
}

RemotePeers::~RemotePeers() {
  link_.serve(address(rank()).inbox, nullptr);
}

const Member* RemotePeers::find_member(int link_rank) const {
  const auto found = std::ranges::find(addresses_, link_rank, &LinkAddress::rank);
  return found == addresses_.end() ? nullptr : &member(int(found - addresses_.begin()));
}

std::vector<int> RemotePeers::node_ranks(const std::vector<int>& ranks) const {
  std::vector<int> here;
  if (is_any(ranks)) return here;
  for (const int rank : ranks)
    if (on_this_node(rank)) here.push_back(node_rank_[size_t(rank)]);
  return here;
}

std::string RemotePeers::status(int rank) const {
  if (on_this_node(rank)) return node_->status(node_rank_[size_t(rank)]);
  const std::lock_guard lock(mutex_);
  const Word& word = words_[size_t(rank)];
  if (rank != this->rank() && operations_ > word.started.value_or(0))
    return concat("rank ", world_rank(rank), " last called ", describe(agreed_), " (operation ", operations_, ")");
  return word.status.empty() ? Peers::status(rank) : word.status;
}

std::optional<uint32_t> RemotePeers::started(int rank) const {
  if (on_this_node(rank)) return node_->started(node_rank_[size_t(rank)]);
  if (rank == this->rank()) return Peers::started(rank);
  const std::lock_guard lock(mutex_);
  return words_[size_t(rank)].started;
}

bool RemotePeers::stopped(int rank) const {
  return on_this_node(rank) && node_->stopped(node_rank_[size_t(rank)]);
}

// How a rank of this node has gone is taken from the link where that tells, behind all that the rank said before.
// The link also knows of one that lives and was expelled.
Life RemotePeers::life(int rank) {
  link_.poll();
  if (rank == this->rank()) return Peers::life(rank);
  const int other = address(rank).rank;
  if (on_this_node(rank))
    if (const Life life = node_->life(node_rank_[size_t(rank)]);
        !link_.hears_at_once() || (life != Life::gone && !link_.has_ended(other)))
      return life;
  const Life life = has_left(rank) ? Life::gone : link_.look_at(other, question_to(rank));
  if (std::isinf(silence(rank))) return Life::silent;
  return life == Life::silent && link_.silence(other) < patience_ ? Life::alive : life;
}

double RemotePeers::silence(int rank) {
  const int other = address(rank).rank;
  const bool cut_off = link_.first_gone({other}) == 0 && !link_.has_ended(other);
  {
    const std::lock_guard lock(mutex_);
    const Word& word = words_[size_t(rank)];
    if (word.went_on || (cut_off && !word.left)) return INFINITY;
  }
  return on_this_node(rank) ? node_->silence(node_rank_[size_t(rank)]) : link_.silence(other);
}

void RemotePeers::set_patience(const Patience& patience) {
  patience_ = patience.silent;
  needs_quorum_ = patience.needs_quorum;
}

void RemotePeers::exclude(int rank) {
  Note note{};
  note.kind = Note::Kind::excluded;
  note.inbox = address(rank).inbox;
  note.member = this->rank();
  if (const auto known = failure()) note.failure.write(*known);
  link_.give_up(address(rank).rank);
  if (is_in_touch(rank)) link_.tell(address(rank).rank, note);
}

void RemotePeers::leave() {
  const bool first = !left();
  Peers::leave();
  if (node_) node_->leave();
  if (!first) return;
  if (has_failed()) {
    link_.note_failed_group();
    for (const LinkAddress& member : addresses_)
      if (link_.silence(member.rank) > 0) link_.give_up(member.rank);
  }
  if (!link_.hears_at_once() && has_failed()) return;
  Note note{};
  note.kind = Note::Kind::answer;
  note.member = rank();
  answer(note);
  for (int peer = 0; peer < size(); ++peer) {
    note.inbox = address(peer).inbox;
    if (peer == rank()) continue;
    if (link_.hears_at_once() ? is_in_touch(peer) || is_witness_of(rank(), peer) : awaits_leave(peer))
      link_.tell(address(peer).rank, note);
  }
}

// Ranks of other nodes ask for it.
bool RemotePeers::awaits_leave(int rank) {
  return on_this_node(rank) && node_->life(node_rank_[size_t(rank)]) != Life::gone;
}

bool RemotePeers::has_left(int rank) const {
  if (rank == this->rank()) return left();
  const std::lock_guard lock(mutex_);
  return words_[size_t(rank)].left;
}

void RemotePeers::hear(const Note& note) {
  if (note.failure.kind) record(note.failure.read());
  if (note.kind == Note::Kind::excluded) excluded_ = true;
  if (note.kind == Note::Kind::failure || note.member < 0 || note.member >= size()) return;
  const std::lock_guard lock(mutex_);
  Word& word = words_[size_t(note.member)];
  word.abandoned |= note.kind == Note::Kind::abandoned;
  if (note.kind != Note::Kind::answer) return;
  if (note.left && !word.left) word.since = Deadline::Clock::now();
  word.left |= note.left != 0;
  word.went_on |= note.left == Note::kWentOn;
  if (note.status[0]) word.status = note.status;
  word.started = note.started;
}

// A question about another member is one to its witness.
void RemotePeers::answer(Note& note) const {
  const int about = wide_ && note.member >= 0 && note.member < size() ? note.member : rank();
  note.left = has_left(about);
  if (about == rank()) {
    note.started = started(rank()).value_or(0);
    status(rank()).copy(note.status, sizeof note.status - 1);
  }
  if (const auto known = failure()) note.failure.write(*known);
}

void RemotePeers::check(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  const bool any = is_any(awaited), all_here = node_ && node_->size() == size();
  if (node_) check_node(awaited, ready);
  link_.poll();
  Peers::check(awaited, ready);
  if (all_here) return;
  if (link_.hears_at_once() && in_collective() && !link_.is_calm()) look_at_others(!awaited.empty(), ready);
  if (any) {
    for (int i = 0; i < std::min(size(), kLooks); ++i) look_at(next_ = (next_ + 1) % size(), ready, false);
  } else {
    for (const int peer : awaited) look_at(peer, ready);
  }
  if (const int peer = departed(awaited); peer >= 0 && !ready()) fail(end_of(peer, kLeft));
}

// A rank that this one never reached could not say that it had finished, but has told its witnesses. So one of them is
// asked; if they have finished too, it counts as finished. False if its end is a death: it was reached, or one
// answered.
bool RemotePeers::ask_witness_or_excuse(int rank) {
  const bool has_answer = started(rank).has_value();  // Each answer, also a witness's, sets it.
  if (is_in_touch(rank) || has_answer || is_witness_of(rank, this->rank())) return false;
  const pattern::Dissemination graph{rank, size()};
  for (const int witness : {graph.above(0), graph.below(0)}) {
    if (has_left(witness) || has_died(witness)) continue;
    Note question = question_to(witness);
    question.member = rank;
    link_.tell(address(witness).rank, question);
    return true;
  }
  const std::lock_guard lock(mutex_);
  return words_[size_t(rank)].left = true;
}

bool RemotePeers::is_witness_of(int rank, int other) const {
  const pattern::Dissemination graph{rank, size()};
  return other == graph.above(0) || other == graph.below(0);
}

// The node knows of a rank's end before the messages have come that it sent by this transport.
void RemotePeers::check_node(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  const bool any = is_any(awaited);
  const auto ready_or_coming = [&] {
    bool coming = false;
    for (int peer = 0; peer < size() && !coming; ++peer)
      coming = peer != rank() && on_this_node(peer) && (any || std::ranges::find(awaited, peer) != awaited.end()) &&
               node_->life(node_rank_[size_t(peer)]) == Life::gone && is_coming(peer);
    return coming || ready();
  };
  if (any && node_->size() < size())
    node_->check_deaths(ready_or_coming);
  else
    node_->check(any ? awaited : node_ranks(awaited), ready_or_coming);
}

// Of a rank that has left or ended: whether messages that it sent before may still come.
bool RemotePeers::is_coming(int rank) {
  if (const Coming coming = coming_(rank); coming != Coming::unknown) return coming == Coming::yes;
  const bool left_node = on_this_node(rank) && node_->has_left(node_rank_[size_t(rank)]);
  // The node knows at once that a rank has left, but only its note over the link comes behind its messages.
  const bool will_tell = left_node && !has_failed() && !has_died(rank);
  std::unique_lock lock(mutex_);
  Word& word = words_[size_t(rank)];
  const auto now = Deadline::Clock::now();
  if (left_node && !word.left) {
    if (will_tell) {
      const bool asked = std::exchange(word.asked_to_confirm, true);
      lock.unlock();
      if (!asked) link_.tell(address(rank).rank, question_to(rank));  // It may have come before this group was made.
      return true;
    }
    word.left = true;
    word.since = now;
  }
  return word.left && now - word.since <= Deadline::Seconds(kLastMessages);
}

void RemotePeers::heard(int rank) {
  link_.heard(address(rank).rank);
  const std::lock_guard lock(mutex_);
  words_[size_t(rank)].since = Deadline::Clock::now();
}

// Of a rank that is suspected. When an outage ends, ranks are heard one after the other, so the patience begins anew.
bool RemotePeers::is_past_patience(double silence) {
  const double now = Deadline::now();
  if (needs_quorum_ && !has_quorum()) without_quorum_ = now;
  return silence >= patience_ && (without_quorum_ == 0 || now - without_quorum_ >= patience_);
}

// Whether this rank hears more than half of all weight, or half with rank 0. Those that have left do not count.
// In a part of a job the job's majority counts too, since that will wait for this rank. In a wide group those that it
// is in touch with stand for all: a wrong guess only brings the agreement sooner or later, and that counts exactly.
bool RemotePeers::has_quorum() {
  int64_t lead = 0;
  bool hears_first = true;
  for (int peer = 0; peer < size(); ++peer) {
    if (has_left(peer) || (peer != rank() && !is_in_touch(peer))) continue;
    const bool heard =
        peer == rank() || on_this_node(peer) || link_.look_at(address(peer).rank, question_to(peer)) == Life::alive;
    lead += heard ? member(peer).weight : -member(peer).weight;
    if (peer == 0) hears_first = heard;
  }
  return lead > 0 || (lead == 0 && hears_first) || link_.hears_majority_beyond(size());
}

Note RemotePeers::question_to(int rank) const {
  Note question{};
  question.inbox = address(rank).inbox;
  question.reply_to = address(this->rank()).inbox;
  question.member = rank;
  return question;
}

// The rank is on another node, or of no interest. needed: the wait cannot end without it.
void RemotePeers::look_at(int rank, const std::function<bool()>& ready, bool needed) {
  if (on_this_node(rank) || rank == this->rank()) return;
  const Link::Life life = link_.look_at(address(rank).rank, question_to(rank));
  if (life == Life::silent) {
    if (has_left(rank) && !is_coming(rank)) return;
    if (const double seconds = link_.silence(address(rank).rank); is_past_patience(seconds) && !ready())
      lose(rank, seconds);
  } else if (life == Life::gone && !(link_.hears_at_once() && (has_left(rank) || is_coming(rank))) && !ready()) {
    if (needed || !ask_witness_or_excuse(rank)) lose(rank);
  }
}

// A rank that has died may have done its part in the collective under way, which then ends without it. If it has not,
// those who wait for it say so; unless they have not even begun, and then it cannot have been done.
// names_peers: waits of this kind say whom they are for. Those for a device do not, so any death ends them.
void RemotePeers::look_at_others(bool names_peers, const std::function<bool()>& ready) {
  std::vector<int> ranks, members;
  for (int peer = 0; peer < size(); ++peer) {
    if (on_this_node(peer) || peer == rank() || has_left(peer)) continue;
    if (link_.silence(address(peer).rank) > 0) look_at(peer, ready);
    members.push_back(peer);
    ranks.push_back(address(peer).rank);
  }
  const int first = link_.first_gone(ranks);
  const uint32_t operation = *started(rank());
  if (first < 0 || (names_peers && operation == operations_)) return;
  if (!outcome_ || outcome_->operation != operation) outcome_ = {operation, Deadline::after(kOutcome)};
  if (!outcome_->due.passed()) return;
  if (names_peers && !std::exchange(outcome_->asked, true)) ask_all();
  bool hopeless = !names_peers;
  for (int peer = 0; peer < size(); ++peer) hopeless |= is_behind(peer) && !has_left(peer);
  if (hopeless && !ready()) lose(members[size_t(first)]);
}

// A rank that has left, so that the wait cannot end; -1 if it can. What it sent before has come by now.
int RemotePeers::departed(const std::vector<int>& awaited) {
  const auto is_over = [&](int peer) { return peer != rank() && has_left(peer) && !is_coming(peer); };
  if (!is_any(awaited)) {
    const auto found = std::find_if(awaited.begin(), awaited.end(), is_over);
    return found == awaited.end() ? -1 : *found;
  }
  int last = -1;
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank()) continue;
    if (!is_over(peer)) return -1;
    last = peer;
  }
  return last;
}

// It may only have gone because another had failed, and said so before; or another had, and it had no group to say so.
void RemotePeers::lose(int rank, double silence) {
  const Deadline deadline = Deadline::after(kLastMessages);
  do {
    link_.poll();
    if (const auto known = failure()) known->raise();
  } while (!link_.hears_at_once() && !deadline.passed() && sched_yield() == 0);
  if (const int first = first_gone(); silence == 0 || link_.first_gone({address(rank).rank}) == 0)
    fail(end_of(first < 0 ? rank : first, kDied));
  const std::string trouble = link_.trouble(address(rank).rank);
  fail(end_of(rank, concat("has not answered for ", std::round(10 * silence) / 10,
                           " s: its host, or the network path from host ", member(this->rank()).host, ", is down",
                           trouble.empty() ? "" : " (" + trouble + ")")));
}

int RemotePeers::first_gone() const {
  std::vector<int> ranks;
  for (const LinkAddress& member : addresses_) ranks.push_back(member.rank);
  return link_.first_gone(ranks);
}

// Each rank tells those at distances 1, 2, 4 and so on, so that all hear it although some are lost or have closed.
std::vector<LinkAddress> RemotePeers::take_relays() {
  std::vector<LinkAddress> relays;
  if (!wide_ || relayed_.exchange(true)) return relays;
  const pattern::Dissemination graph{rank(), size()};
  for (int round = 0; round < graph.rounds(); ++round) relays.push_back(address(graph.above(round)));
  return relays;
}

void RemotePeers::tell_others(Note& note) {
  for (const LinkAddress& next : take_relays()) {
    note.inbox = next.inbox;
    link_.tell(next.rank, note);
  }
  if (wide_) return;
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank() || on_this_node(peer)) continue;  // these hear it from the node
    note.inbox = address(peer).inbox;
    link_.tell(address(peer).rank, note);
  }
}

void RemotePeers::announce(const Failure& failure) {
  if (!record(failure)) return;
  Note note{};
  note.kind = Note::Kind::failure;
  note.failure.write(failure);
  tell_others(note);
  link_.flush();  // this process may end at once
}

void RemotePeers::announce_abandoned() {
  if (has_abandoned(rank()) || !has_failed()) return;
  Note note{};
  note.kind = Note::Kind::abandoned;
  note.member = rank();
  hear(note);
  for (int peer = 0; peer < size(); ++peer) {
    note.inbox = address(peer).inbox;
    if (peer != rank() && !has_died(peer)) link_.tell(address(peer).rank, note);
  }
}

bool RemotePeers::has_abandoned(int rank) const {
  const std::lock_guard lock(mutex_);
  return words_[size_t(rank)].abandoned;
}

// How many collectives each has begun. Until it answers, that is not known.
void RemotePeers::ask_all() {
  for (int peer = 0; peer < size(); ++peer) {
    if (on_this_node(peer) || peer == rank() || !is_in_touch(peer)) continue;
    {
      const std::lock_guard lock(mutex_);
      words_[size_t(peer)].started.reset();
    }
    link_.tell(address(peer).rank, question_to(peer));
  }
}

bool RemotePeers::is_behind(int rank) const {
  const auto theirs = started(rank);
  return theirs && int32_t(*started(this->rank()) - *theirs) > 0;
}

// Ranks that have not come to the collective under way, or do not say: whoever is waited for may wait for them.
std::vector<int> RemotePeers::behind() {
  std::vector<int> late;
  if (!in_collective()) return late;
  ask_all();
  for (const Deadline deadline = Deadline::after(kAnswers);; sched_yield()) {
    link_.poll();
    late.clear();
    bool all_known = true;
    for (int peer = 0; peer < size(); ++peer) {
      const bool known = started(peer).has_value();
      if (!known && !is_in_touch(peer)) continue;
      all_known &= known;
      if (!known || is_behind(peer)) late.push_back(peer);
    }
    if (all_known || deadline.passed()) return late;
  }
}

void RemotePeers::expire(const std::vector<int>& awaited) {
  const auto holds_up = [&](int peer) {
    return peer != rank() && (std::ranges::find(awaited, peer) != awaited.end() ||
                              ((in_collective() || is_any(awaited)) && !has_left(peer)));
  };
  for (int peer = 0; peer < size(); ++peer)
    if (const double seconds = holds_up(peer) ? link_.silence(address(peer).rank) : 0;
        seconds >= std::min(kPause, patience_.load()))
      lose(peer, seconds);
  for (int peer = 0; peer < size(); ++peer)
    if (const std::string trouble = holds_up(peer) && !stopped(peer) ? link_.trouble(address(peer).rank) : "";
        !trouble.empty())
      fail({Failure::Kind::timeout, -1, "", "",
            concat(current(), ": rank ", world_rank(rank()), " on host ", member(rank()).host,
                   " exceeded its timeout, and cannot reach rank ", world_rank(peer), " on host ", member(peer).host,
                   " (", trouble, ")")});
  const std::vector<int> late = behind(), &ranks = late.empty() ? awaited : late;
  // The neighbours of a late rank reach their deadlines about now too, and can name it.
  if (wide_ && late.empty() && in_collective())
    for (const Deadline soon = Deadline::after(2 * kAnswers); !soon.passed() && !failed();) rest(kAnswers / 30);
  if (const std::vector<int> here = node_ranks(ranks); !here.empty()) node_->expire(here);
  Peers::expire(ranks);
}

}  // namespace pycoll

#include "transport/remote_peers.h"

#include <sched.h>

#include <algorithm>

namespace pycoll {
namespace {

// Between a rank's word that it has left and the failure of who waits for it: what it sent before may be on its way.
constexpr double kLastMessages = 0.2;
constexpr double kAnswers = 0.3;   // that peers get to say how far they are, once time is up
constexpr double kOutcome = 0.25;  // that a collective gets in which a rank has died whom this one does not wait for
constexpr int kLooks = 16;         // at ranks of other nodes in one look around, where any is waited for

}  // namespace

RemotePeers::RemotePeers(Link& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
                         std::shared_ptr<Peers> node)
    : Peers(rank, std::move(members)),
      link_(link),
      addresses_(std::move(addresses)),
      node_(std::move(node)),
      node_rank_(size_t(size()), -1),
      words_(size_t(size())) {
  for (int peer = 0; node_ && peer < size(); ++peer)
    for (int i = 0; i < node_->size(); ++i)
      if (node_->world_rank(i) == world_rank(peer)) node_rank_[size_t(peer)] = i;
  link_.serve(address(rank).inbox, this);
}

RemotePeers::~RemotePeers() {
  link_.serve(address(rank()).inbox, nullptr);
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

Life RemotePeers::life(int rank) {
  link_.poll();
  if (on_this_node(rank)) return node_->life(node_rank_[size_t(rank)]);
  if (has_left(rank)) return Life::gone;
  const int other = address(rank).rank;
  const Life life = rank == this->rank() ? Life::alive : link_.look_at(other, question_to(rank));
  return life == Life::gone && !link_.has_ended(other) ? Life::silent : life;
}

void RemotePeers::leave() {
  const bool first = !left();
  Peers::leave();
  if (node_) node_->leave();
  if (!first || !link_.hears_at_once()) return;
  Note note{};
  note.kind = Note::Kind::answer;
  note.member = rank();
  answer(note);
  tell_others(note);
}

bool RemotePeers::has_left(int rank) const {
  if (rank == this->rank()) return left();
  const std::lock_guard lock(mutex_);
  return words_[size_t(rank)].left;
}

void RemotePeers::hear(const Note& note) {
  if (note.failure.kind) record(note.failure.read());
  if (note.kind == Note::Kind::failure || note.member < 0 || note.member >= size()) return;
  const std::lock_guard lock(mutex_);
  Word& word = words_[size_t(note.member)];
  word.abandoned |= note.kind == Note::Kind::abandoned;
  if (note.kind != Note::Kind::answer) return;
  if (note.left && !word.left) word.since = Deadline::Clock::now();
  word.left = note.left;
  if (note.status[0]) word.status = note.status;
  word.started = note.started;
}

void RemotePeers::answer(Note& note) const {
  note.left = left();
  note.started = started(rank()).value_or(0);
  status(rank()).copy(note.status, sizeof note.status - 1);
  if (const auto known = failure()) note.failure.write(*known);
}

void RemotePeers::check(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  const bool any = is_any(awaited), all_here = node_ && node_->size() == size();
  if (node_ && any && !all_here) {
    node_->check_deaths(ready);
  } else if (node_) {
    node_->check(any ? awaited : node_ranks(awaited), ready);
  }
  link_.poll();
  Peers::check(awaited, ready);
  if (all_here) return;
  if (link_.hears_at_once() && in_collective()) look_at_others(ready);
  if (any) {
    for (int i = 0; i < std::min(size(), kLooks); ++i) look_at(next_++ % size(), ready);
  } else {
    for (const int peer : awaited) look_at(peer, ready);
  }
  if (const int peer = departed(awaited); peer >= 0 && !ready()) fail(end_of(peer, kLeft));
}

Note RemotePeers::question_to(int rank) const {
  Note question{};
  question.inbox = address(rank).inbox;
  question.reply_to = address(this->rank()).inbox;
  question.member = rank;
  return question;
}

// The rank is on another node, or of no interest.
void RemotePeers::look_at(int rank, const std::function<bool()>& ready) {
  if (on_this_node(rank) || rank == this->rank()) return;
  const Link::Life life = link_.look_at(address(rank).rank, question_to(rank));
  if (life != Link::Life::gone && life != Link::Life::silent) return;
  if (link_.hears_at_once() && (has_left(rank) || (life == Link::Life::gone && coming_(rank) == Coming::yes))) return;
  if (!ready()) lose(rank);
}

// A rank that has died may have done its part in the collective under way, which then ends without it. If it has not,
// those who wait for it say so; unless they are late themselves.
void RemotePeers::look_at_others(const std::function<bool()>& ready) {
  std::vector<int> ranks, members;
  for (int peer = 0; peer < size(); ++peer) {
    if (on_this_node(peer) || peer == rank() || has_left(peer)) continue;
    members.push_back(peer);
    ranks.push_back(address(peer).rank);
  }
  const int first = link_.first_gone(ranks);
  if (first < 0) return outcome_.reset();
  if (!outcome_) outcome_ = Deadline::after(kOutcome);
  if (outcome_->passed() && !ready()) lose(members[size_t(first)]);
}

// A rank that has left, so that the wait cannot end; -1 if it can. What it sent before has come by now.
int RemotePeers::departed(const std::vector<int>& awaited) const {
  const std::lock_guard lock(mutex_);
  const auto now = Deadline::Clock::now();
  const auto has_left = [&](int peer) {
    const Word& word = words_[size_t(peer)];
    if (!word.left) return false;
    const Coming coming = coming_(peer);
    return coming == Coming::no || (coming == Coming::unknown && now - word.since > Deadline::Seconds(kLastMessages));
  };
  if (!is_any(awaited)) {
    const auto found = std::find_if(awaited.begin(), awaited.end(), has_left);
    return found == awaited.end() ? -1 : *found;
  }
  int last = -1;
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank()) continue;
    if (!has_left(peer)) return -1;
    last = peer;
  }
  return last;
}

// It may only have gone because another had failed, and said so before; or another had, and it had no group to say so.
void RemotePeers::lose(int rank) {
  const Deadline deadline = Deadline::after(kLastMessages);
  do {
    link_.poll();
    if (const auto known = failure()) known->raise();
  } while (!link_.hears_at_once() && !deadline.passed() && sched_yield() == 0);
  const int first = first_gone(), lost = first < 0 ? rank : first;
  const bool silent = link_.look_at(address(lost).rank, question_to(lost)) == Link::Life::silent;
  fail(end_of(lost, silent ? concat("has not answered for ", link_.silence(), " s: its host, or the way there, is down")
                           : kDied));
}

int RemotePeers::first_gone() const {
  std::vector<int> ranks;
  for (const LinkAddress& member : addresses_) ranks.push_back(member.rank);
  return link_.first_gone(ranks);
}

void RemotePeers::tell_others(Note& note) {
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
  if (has_abandoned(rank()) || !(failed() || (node_ && node_->failed()))) return;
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

// Ranks that have not come to the collective under way, or do not say: whoever is waited for may wait for them.
std::vector<int> RemotePeers::behind() {
  std::vector<int> late;
  if (!in_collective()) return late;
  for (int peer = 0; peer < size(); ++peer) {
    if (on_this_node(peer) || peer == rank()) continue;
    {
      const std::lock_guard lock(mutex_);
      words_[size_t(peer)].started.reset();
    }
    link_.tell(address(peer).rank, question_to(peer));
  }
  const uint32_t mine = *started(rank());
  for (const Deadline deadline = Deadline::after(kAnswers);; sched_yield()) {
    link_.poll();
    late.clear();
    bool all_known = true;
    for (int peer = 0; peer < size(); ++peer) {
      const auto theirs = started(peer);
      all_known &= theirs.has_value();
      if (!theirs || int32_t(mine - *theirs) > 0) late.push_back(peer);
    }
    if (all_known || deadline.passed()) return late;
  }
}

void RemotePeers::expire(const std::vector<int>& awaited) {
  const std::vector<int> late = behind(), &ranks = late.empty() ? awaited : late;
  if (const std::vector<int> here = node_ranks(ranks); !here.empty()) node_->expire(here);
  Peers::expire(ranks);
}

}  // namespace pycoll

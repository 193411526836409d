// How RemotePeers checks a wait, and what it raises when the wait cannot end.
#include <sched.h>

#include <algorithm>
#include <cmath>

#include "transport/remote_peers.h"

namespace pycoll {
namespace {

namespace timers = liveness::timers;

constexpr int kLooks = 16;  // remote ranks sampled per check of a wait for any source

}  // namespace

void RemotePeers::check(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  if (node_) check_node(awaited, ready);
  link_.poll();
  Peers::check(awaited, ready);
  if (node_ && node_->size() == size()) return;
  const bool any = is_any(awaited);
  std::vector<int> sample;
  for (int i = 0; any && i < std::min(size(), kLooks); ++i) sample.push_back(next_ = (next_ + 1) % size());
  const std::vector<View::Observation> observations = observe(any ? sample : awaited);
  const auto any_peer = [&](bool (liveness::Health::*is)() const) {
    return std::ranges::any_of(observations, is, &View::Observation::health);
  };
  View::Waiting wait{any ? sample : awaited, any, {}, observations};
  wait.hears_job_majority = any_peer(&liveness::Health::is_silent) && link_.hears_majority_beyond(size());
  wait.is_alone = any && is_alone();
  if (in_collective()) {
    const uint32_t operation = *started(rank());
    wait.collective = {operation, operation == operations_, false};
    if (any_peer(&liveness::Health::is_lost))
      for (int peer = 0; peer < size(); ++peer) wait.collective->has_straggler |= is_behind(peer) && !has_left(peer);
  }
  std::unique_lock lock(mutex_);
  view_.handle(wait, Deadline::now());
  const std::vector<View::Action> actions = view_.take_actions();
  lock.unlock();
  for (const View::Action& action : actions) carry_out(action, ready);
}

std::vector<RemotePeers::View::Observation> RemotePeers::observe_all() const {
  std::vector<View::Observation> all;
  if (link_.is_calm()) return all;
  for (const auto& [link_rank, health] : link_.healths())
    if (const int member = member_at(link_rank); member >= 0) all.push_back({member, health});
  std::ranges::sort(all, {}, &View::Observation::member);
  return all;
}

// A rank that is still there counts as sending, because its leave notice may come before the view is asked.
std::vector<RemotePeers::View::Observation> RemotePeers::observe(const std::vector<int>& awaited) {
  for (const int peer : awaited)
    if (peer != rank() && !on_this_node(peer)) link_.look_at(address(peer).rank, question_to(peer));
  std::vector<View::Observation> all = observe_all();
  for (const int peer : awaited) {
    if (peer == rank()) continue;
    auto observation = std::ranges::lower_bound(all, peer, {}, &View::Observation::member);
    if (observation == all.end() || observation->member != peer) observation = all.insert(observation, {peer, {}});
    observation->in_flight = !(observation->health.is_lost() || has_left(peer)) || is_coming(peer);
  }
  return all;
}

bool RemotePeers::is_alone() {
  if (const std::lock_guard lock(mutex_); !view_.have_all_left()) return false;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank() && is_coming(peer)) return false;
  return true;
}

void RemotePeers::carry_out(const View::Action& action, const std::function<bool()>& ready) {
  using Kind = View::Action::Kind;
  if (action.kind >= Kind::fail_dead && ready()) return;
  switch (action.kind) {
    case Kind::probe: return void(link_.look_at(address(action.member).rank, question_to(action.member)));
    case Kind::ask: {
      Note question = question_to(action.member);
      question.member = action.subject;
      return link_.tell(address(action.member).rank, question);
    }
    case Kind::ask_all: return ask_all();
    case Kind::fail_dead: lose(action.member);
    case Kind::fail_left: raise_known_failure(); fail(end_of(action.member, kLeft));
    case Kind::fail_silent: lose_silent(action.member, action.silence);
  }
}

// Shared memory shows a rank's end before its last messages over this transport have arrived.
void RemotePeers::check_node(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  const bool any = is_any(awaited);
  const auto ready_or_coming = [&] {
    bool coming = false;
    for (int peer = 0; peer < size() && !coming; ++peer)
      coming = peer != rank() && on_this_node(peer) && (any || std::ranges::find(awaited, peer) != awaited.end()) &&
               node_->life(node_rank_[size_t(peer)]) == ProcessLiveness::gone && is_coming(peer);
    return coming || ready();
  };
  if (any && node_->size() < size())
    node_->check_deaths(ready_or_coming);
  else
    node_->check(any ? awaited : node_ranks(awaited), ready_or_coming);
}

// Whether the last messages of a rank that has left or ended may still arrive.
bool RemotePeers::is_coming(int rank) {
  if (const MessagesInFlight coming = coming_(rank); coming != MessagesInFlight::unknown)
    return coming == MessagesInFlight::yes;
  const bool left_node = on_this_node(rank) && node_->has_left(node_rank_[size_t(rank)]);
  // The node knows at once that a rank has left, but only its note over the link comes behind its messages.
  const bool will_notify = left_node && !has_failed() && !has_died(rank);
  const std::lock_guard lock(mutex_);
  if (left_node && !view_.has_left(rank)) {
    if (will_notify) return true;
    view_.handle(View::Answered{rank, View::Departure::left}, Deadline::now());
  }
  return view_.has_just_left(rank, Deadline::now());
}

int RemotePeers::first_lost() const {
  const std::vector<View::Observation> all = observe_all();
  const std::lock_guard lock(mutex_);
  return view_.first_lost(all);
}

// Ranks of this node announce a failure only in its shared memory.
void RemotePeers::raise_known_failure() const {
  if (const auto known = failure()) known->raise();
  if (const auto known = node_ ? node_->failure() : std::nullopt) known->raise();
}

// A rank may only have gone because another had failed, and have said so before.
void RemotePeers::raise_announced_failure() {
  const Deadline deadline = Deadline::after(timers::kLastMessages);
  do {
    link_.poll();
    raise_known_failure();
  } while (links_ == View::Links::polled && !deadline.passed() && sched_yield() == 0);
}

void RemotePeers::lose(int rank) {
  raise_announced_failure();
  const int first = first_lost(), culprit = first < 0 ? rank : first;
  const bool is_unproven = health(culprit).state == liveness::PeerState::unreachable;
  fail(end_of(culprit, concat(kDied, is_unproven ? ", or a proxy closed its connections" : "")));
}

void RemotePeers::lose_silent(int rank, double seconds) {
  raise_announced_failure();
  if (health(rank).is_lost()) lose(rank);
  const std::string trouble = link_.trouble(address(rank).rank);
  fail(end_of(rank, concat("has not answered for ", std::round(10 * seconds) / 10,
                           " s: its host, or the network path from host ", member(this->rank()).host, ", is down",
                           trouble.empty() ? "" : " (" + trouble + ")")));
}

bool RemotePeers::is_behind(int rank) const {
  const auto peer_started = started(rank);
  return peer_started && int32_t(*started(this->rank()) - *peer_started) > 0;
}

// Returns the ranks that have not reached the current collective or do not answer. The awaited rank may wait for them.
std::vector<int> RemotePeers::behind() {
  std::vector<int> late;
  if (!in_collective()) return late;
  if (round_.operation != *started(rank()) || Deadline::now() > round_.due + timers::kAnswers) begin_round();
  for (;; sched_yield()) {
    link_.poll();
    late.clear();
    bool all_known = true;
    for (int peer = 0; peer < size(); ++peer) {
      const bool known = started(peer).has_value();
      if (!known && !is_in_touch(peer)) continue;
      all_known &= known;
      if (!known || is_behind(peer)) late.push_back(peer);
    }
    if (all_known || Deadline::now() >= round_.due) return late;
  }
}

void RemotePeers::expire(const std::vector<int>& awaited) {
  const auto holds_up = [&](int peer) {
    return peer != rank() && (std::ranges::find(awaited, peer) != awaited.end() ||
                              ((in_collective() || is_any(awaited)) && !has_left(peer)));
  };
  std::unique_lock lock(mutex_);
  const double long_silence = std::min(timers::kPause, view_.timeout());
  lock.unlock();
  for (int peer = 0; peer < size(); ++peer)
    if (const double seconds = holds_up(peer) ? health(peer).silence : 0; seconds >= long_silence)
      lose_silent(peer, seconds);
  for (int peer = 0; peer < size(); ++peer)
    if (const std::string trouble = holds_up(peer) && !stopped(peer) ? link_.trouble(address(peer).rank) : "";
        !trouble.empty())
      fail({Failure::Kind::timeout, -1, "", "",
            concat(current(), ": rank ", world_rank(rank()), " on host ", member(rank()).host,
                   " exceeded its timeout, and cannot reach rank ", world_rank(peer), " on host ", member(peer).host,
                   " (", trouble, ")")});
  const std::vector<int> late = behind(), &ranks = late.empty() ? awaited : late;
  // The neighbours of a late rank reach their deadlines about now too, and can name it.
  if (links_ == View::Links::sparse && late.empty() && in_collective())
    for (const Deadline grace = Deadline::after(2 * timers::kAnswers); !grace.passed() && !failed();)
      rest(timers::kAnswers / 30);
  if (const std::vector<int> local_ranks = node_ranks(ranks); !local_ranks.empty()) node_->expire(local_ranks);
  Peers::expire(ranks);
}

}  // namespace pycoll

#include "transport/link.h"

#include <algorithm>

#include "transport/remote_peers.h"

namespace pycoll {

Link::~Link() {
  while (!reported_.empty()) report_end_of_silence(reported_.begin()->first, trace::Silence::State::lost);
}

void Link::run_actions() {
  calm_ = detector_.is_calm();
  for (const liveness::Detector::Action& action : detector_.take_actions()) {
    if (action.kind == liveness::Detector::Action::Kind::changed) report_silence(action.rank);
    carry_out(action);
  }
}

liveness::Health Link::health(int rank) {
  const std::lock_guard lock(mutex_);
  return health_of(rank);
}

std::vector<std::pair<int, liveness::Health>> Link::healths() {
  const std::lock_guard lock(mutex_);
  const double now = Deadline::now();
  std::vector<std::pair<int, liveness::Health>> all;
  for (const int rank : detector_.met()) all.emplace_back(rank, detector_.health(rank, now));
  return all;
}

bool Link::hears_majority_beyond(int ranks) {
  const std::lock_guard lock(mutex_);
  return detector_.hears_majority_beyond(ranks);
}

ProcessLiveness Link::life_of(int rank) const {
  const liveness::Health health = health_of(rank);
  return health.is_lost()     ? ProcessLiveness::gone
         : health.is_silent() ? ProcessLiveness::silent
                              : ProcessLiveness::alive;
}

bool Link::take_turn_to_ask(int rank) {
  const double now = Deadline::now();
  double& next = next_question_[rank];
  if (now < next) return false;
  next = now + liveness::timers::kQuestion + health_of(rank).delay;  // Until then the last one may be in a queue.
  return true;
}

void Link::give_up(int rank) {
  const std::lock_guard lock(mutex_);
  detect(liveness::Detector::Excluded{rank});
  report_end_of_silence(rank, trace::Silence::State::lost);
}

void Link::take_back(int rank) {
  const std::lock_guard lock(mutex_);
  if (has_given_up(rank)) detect(liveness::Detector::Excluded{rank, false});
}

// Only a group knows the rank's world rank, and the newest group's is current. A rank that refuses its first connection
// has most likely finished.
void Link::report_silence(int rank) {
  using State = trace::Silence::State;
  const liveness::Health health = health_of(rank);
  if (health.state != liveness::PeerState::suspected)
    return report_end_of_silence(rank, health.is_lost() ? State::lost : State::heard);
  if (has_given_up(rank) || reported_.contains(rank) || (health.refused && !health.reached)) return;
  for (auto inbox = inboxes_.rbegin(); inbox != inboxes_.rend(); ++inbox)
    if (const Member* const member = inbox->second.peers ? inbox->second.peers->find_member(rank) : nullptr) {
      reported_[rank] = member->world_rank;
      return trace::begin_silence(member->world_rank, member->host, health.silence);
    }
}

void Link::report_end_of_silence(int rank, trace::Silence::State outcome) {
  if (const auto found = reported_.extract(rank)) trace::end_silence(found.mapped(), outcome);
}

uint32_t Link::new_inbox() {
  const std::lock_guard lock(mutex_);
  inboxes_[++last_inbox_] = {};
  return last_inbox_;
}

void Link::serve(uint32_t inbox, RemotePeers* peers) {
  const std::lock_guard lock(mutex_);
  if (!peers) return void(inboxes_.erase(inbox));
  const Inbox before = std::exchange(inboxes_[inbox], {peers});
  for (const Note& note : before.early) peers->on_received(note);
}

std::vector<LinkAddress> Link::take_relays(uint32_t inbox) {
  const auto found = inboxes_.find(inbox);
  return found != inboxes_.end() && found->second.peers ? found->second.peers->take_relays()
                                                        : std::vector<LinkAddress>();
}

// A fast rank can have left a group, or failed in it, before a slow one has made it.
bool Link::take(const Note& note, Note& answer) {
  const auto found = inboxes_.find(note.inbox);
  Inbox* const inbox = found == inboxes_.end() ? nullptr : &found->second;
  if (note.kind != Note::Kind::question) {
    if (inbox && inbox->peers) inbox->peers->on_received(note);
    if (inbox && !inbox->peers) inbox->early.push_back(note);
    return false;
  }
  answer = {};
  answer.kind = Note::Kind::answer;
  answer.inbox = note.reply_to;
  answer.member = note.member;
  const auto says_left = [&](const Note& early) { return early.left && early.member == note.member; };
  answer.left = !inbox || std::ranges::any_of(inbox->early, says_left);
  if (!inbox || !inbox->peers) return true;
  answer.asked = note.asked;
  answer.is_transferring = is_transferring();
  inbox->peers->answer(answer);
  return true;
}

}  // namespace pycoll

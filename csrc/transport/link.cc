#include "transport/link.h"

#include "transport/remote_peers.h"

namespace pycoll {

Link::~Link() {
  while (!reported_.empty()) report_end_of_silence(reported_.begin()->first, trace::Silence::State::lost);
}

void Link::give_up(int rank) {
  const std::lock_guard lock(mutex_);
  given_up_.insert(rank);
  report_end_of_silence(rank, trace::Silence::State::lost);
}

void Link::take_back(int rank) {
  const std::lock_guard lock(mutex_);
  given_up_.erase(rank);
}

// Only a group knows what people call the rank, and the newest knows best.
void Link::report_silence(int rank, double seconds) {
  if (has_given_up(rank) || reported_.contains(rank)) return;
  for (auto group = groups_.rbegin(); group != groups_.rend(); ++group)
    if (const Member* const member = group->second ? group->second->find_member(rank) : nullptr) {
      reported_[rank] = member->world_rank;
      return trace::begin_silence(member->world_rank, member->host, seconds);
    }
}

void Link::report_end_of_silence(int rank, trace::Silence::State how) {
  if (const auto found = reported_.extract(rank)) trace::end_silence(found.mapped(), how);
}

uint32_t Link::new_inbox() {
  const std::lock_guard lock(mutex_);
  groups_[++last_inbox_] = nullptr;
  return last_inbox_;
}

void Link::serve(uint32_t inbox, RemotePeers* peers) {
  const std::lock_guard lock(mutex_);
  if (peers)
    groups_[inbox] = peers;
  else
    groups_.erase(inbox);
}

std::vector<LinkAddress> Link::take_relays(uint32_t inbox) {
  const auto group = groups_.find(inbox);
  return group != groups_.end() && group->second ? group->second->take_relays() : std::vector<LinkAddress>();
}

bool Link::take(const Note& note, Note& answer) {
  const auto group = groups_.find(note.inbox);
  RemotePeers* const peers = group == groups_.end() ? nullptr : group->second;
  if (note.kind != Note::Kind::question) {
    if (peers) peers->hear(note);
    return false;
  }
  answer = {};
  answer.kind = Note::Kind::answer;
  answer.inbox = note.reply_to;
  answer.member = note.member;
  answer.left = group == groups_.end();
  if (peers) peers->answer(answer);
  return true;
}

}  // namespace pycoll

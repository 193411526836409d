#include "transport/remote_peers.h"

#include <algorithm>
#include <unordered_map>
#include <utility>

#include "pattern/dissemination.h"
#include "pattern/many_ranks.h"

namespace pycoll {

RemotePeers::RemotePeers(Link& link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
                         std::shared_ptr<Peers> node)
    : Peers(rank, std::move(members)),
      link_(link),
      addresses_(std::move(addresses)),
      node_(std::move(node)),
      links_(!link.hears_at_once()       ? View::Links::polled
             : pattern::are_many(size()) ? View::Links::sparse
                                         : View::Links::full),
      node_rank_(find_node_ranks()),
      member_at_(size_t(link.size()), -1),
      messages_(size_t(size())),
      view_(make_view()) {
  for (int peer = 0; peer < size(); ++peer) {
    member_at_.at(size_t(address(peer).rank)) = peer;
    link_.take_back(address(peer).rank);
  }
  link_.serve(address(rank).inbox, this);
}

std::vector<int> RemotePeers::find_node_ranks() const {
  std::unordered_map<int, int> in_node;
  for (int i = 0; node_ && i < node_->size(); ++i) in_node[node_->world_rank(i)] = i;
  std::vector<int> ranks(size_t(size()), -1);
  for (int peer = 0; peer < size(); ++peer)
    if (const auto found = in_node.find(world_rank(peer)); found != in_node.end()) ranks[size_t(peer)] = found->second;
  return ranks;
}

RemotePeers::View RemotePeers::make_view() const {
  std::vector<View::Member> members;
  for (int peer = 0; peer < size(); ++peer) members.push_back({member(peer).weight, on_this_node(peer)});
  return {rank(), members, links_, link_.timeouts().failure};
}

RemotePeers::~RemotePeers() {
  link_.serve(address(rank()).inbox, nullptr);
}

const Member* RemotePeers::find_member(int link_rank) const {
  const int rank = member_at(link_rank);
  return rank < 0 || has_left(rank) ? nullptr : &member(rank);
}

std::vector<int> RemotePeers::node_ranks(const std::vector<int>& ranks) const {
  std::vector<int> local_ranks;
  if (is_any(ranks)) return local_ranks;
  for (const int rank : ranks)
    if (on_this_node(rank)) local_ranks.push_back(node_rank_[size_t(rank)]);
  return local_ranks;
}

std::string RemotePeers::status(int rank) const {
  if (on_this_node(rank)) return node_->status(node_rank_[size_t(rank)]);
  const std::lock_guard lock(mutex_);
  if (rank != this->rank() && operations_ > view_.started(rank).value_or(0))
    return concat("rank ", world_rank(rank), " last called ", describe(agreed_), " (operation ", operations_, ")");
  return statuses_.contains(rank) ? statuses_.at(rank) : Peers::status(rank);
}

std::optional<uint32_t> RemotePeers::started(int rank) const {
  if (on_this_node(rank)) return node_->started(node_rank_[size_t(rank)]);
  if (rank == this->rank()) return Peers::started(rank);
  const std::lock_guard lock(mutex_);
  return view_.started(rank);
}

bool RemotePeers::stopped(int rank) const {
  return on_this_node(rank) && node_->stopped(node_rank_[size_t(rank)]);
}

// The end of a rank of this node is taken from the link where possible, so that it comes after the rank's last notes.
// The link also knows of a live rank that was expelled.
ProcessLiveness RemotePeers::life(int rank) {
  link_.poll();
  if (rank == this->rank()) return Peers::life(rank);
  if (on_this_node(rank))
    if (const ProcessLiveness life = node_->life(node_rank_[size_t(rank)]);
        links_ == View::Links::polled || (life != ProcessLiveness::gone && !health(rank).has_ended()))
      return life;
  if (!has_left(rank)) link_.look_at(address(rank).rank, question_to(rank));
  const liveness::Health known = health(rank);
  const liveness::MemberLiveness seen = sight(rank, known);
  if (seen.silent) return ProcessLiveness::silent;
  return seen.dead || (on_this_node(rank) && known.refused) ? ProcessLiveness::gone : ProcessLiveness::alive;
}

liveness::MemberLiveness RemotePeers::sight(int rank, const liveness::Health& health) const {
  const std::lock_guard lock(mutex_);
  return view_.sight(rank, health);
}

double RemotePeers::silence(int rank) {
  const double seconds = sight(rank, health(rank)).silence;
  return on_this_node(rank) && seconds == 0 ? node_->silence(node_rank_[size_t(rank)]) : seconds;
}

std::vector<int> RemotePeers::suspects() const {
  std::vector<int> ranks;
  for (const View::Observation& seen : observe_all())
    if (seen.health.state >= liveness::PeerState::suspected && !on_this_node(seen.member)) ranks.push_back(seen.member);
  return ranks;
}

void RemotePeers::set_patience(const PeerTimeouts& patience) {
  const std::lock_guard lock(mutex_);
  view_.handle(View::TimeoutChanged{patience.silent, patience.needs_quorum}, Deadline::now());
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
      if (link_.health(member.rank).is_silent()) link_.give_up(member.rank);
  }
  Note note{};
  note.kind = Note::Kind::answer;
  note.member = rank();
  answer(note);
  for (int peer = 0; peer < size(); ++peer) {
    note.inbox = address(peer).inbox;
    if (peer != rank() && awaits_leave(peer)) link_.tell(address(peer).rank, note);
  }
}

// Over a polled link, ranks of other nodes ask instead of being told.
bool RemotePeers::awaits_leave(int rank) {
  if (links_ != View::Links::polled) return is_in_touch(rank) || view_.is_witness_of(this->rank(), rank);
  return !has_failed() && on_this_node(rank) && node_->life(node_rank_[size_t(rank)]) != ProcessLiveness::gone;
}

bool RemotePeers::has_left(int rank) const {
  if (rank == this->rank()) return left();
  const std::lock_guard lock(mutex_);
  return view_.has_left(rank);
}

void RemotePeers::on_received(const Note& note) {
  if (note.failure.kind) record(note.failure.read());
  if (note.kind == Note::Kind::excluded) excluded_ = true;
  if (note.kind != Note::Kind::answer || note.member < 0 || note.member >= size()) return;
  take_report(note);
  const std::lock_guard lock(mutex_);
  static_assert(uint32_t(View::Departure::went_on) == Note::kWentOn);
  view_.handle(View::Answered{note.member, View::Departure(std::min(note.left, Note::kWentOn)), note.started},
               Deadline::now());
  if (note.status[0]) statuses_[note.member] = note.status;
}

// A question about another member asks this rank as that member's witness.
void RemotePeers::answer(Note& note) const {
  const int subject = links_ == View::Links::sparse && note.member >= 0 && note.member < size() ? note.member : rank();
  note.left = has_left(subject);
  if (subject == rank()) {
    note.started = started(rank()).value_or(0);
    status(rank()).copy(note.status, sizeof note.status - 1);
    write_report(note);
  } else {
    note.asked = 0;
  }
  if (const auto known = failure()) note.failure.write(*known);
}

void RemotePeers::heard(int rank) {
  link_.heard(address(rank).rank);
  const std::lock_guard lock(mutex_);
  view_.handle(View::DataReceived{rank}, Deadline::now());
}

Note RemotePeers::question_to(int rank) const {
  Note question{};
  question.inbox = address(rank).inbox;
  question.reply_to = address(this->rank()).inbox;
  question.member = rank;
  question.asked = Deadline::now();
  return question;
}

// Each rank tells those at distances 1, 2, 4 and so on, so that all hear it although some are lost or have closed.
std::vector<LinkAddress> RemotePeers::take_relays() {
  std::vector<LinkAddress> relays;
  if (links_ != View::Links::sparse || relayed_.exchange(true)) return relays;
  const pattern::Dissemination graph{rank(), size()};
  for (int round = 0; round < graph.rounds(); ++round) relays.push_back(address(graph.above(round)));
  return relays;
}

void RemotePeers::tell_others(Note& note) {
  if (node_ && node_->size() == size()) return;  // All hear it from the node.
  for (const LinkAddress& next : take_relays()) {
    note.inbox = next.inbox;
    link_.tell(next.rank, note);
  }
  if (links_ == View::Links::sparse) return;
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank() || on_this_node(peer)) continue;  // These learn of it through shared memory.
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
  link_.flush();  // This process may end at once.
}

// Asks the ranks how many collectives they have begun. Each count is unknown until its rank answers.
void RemotePeers::ask_all() {
  for (int peer = 0; peer < size(); ++peer) {
    if (on_this_node(peer) || peer == rank() || !is_in_touch(peer)) continue;
    {
      const std::lock_guard lock(mutex_);
      view_.forget_started(peer);
    }
    link_.tell(address(peer).rank, question_to(peer));
  }
}

}  // namespace pycoll

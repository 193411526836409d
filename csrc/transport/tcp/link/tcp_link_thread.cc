// What the link's thread does: it waits for events, keeps connections going, and reads control messages.
#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <cmath>

#include "pattern/many_ranks.h"
#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

// Questions are repeated anyway, so they are skipped for a rank with this many unread bytes.
constexpr size_t kMostQuestions = 64 << 10;

}  // namespace

void TcpLink::run() {
  // Real-time priority, where permitted, keeps a rank from seeming silent because its machine is busy.
  const sched_param urgent{.sched_priority = 1};
  pthread_setschedparam(pthread_self(), SCHED_RR | SCHED_RESET_ON_FORK, &urgent);
  for (double next = 0; !stopping_;) {
    epoll_event events[64];
    const int count = epoll_wait(epoll_.fd(), events, 64, int(std::ceil(1000 * std::max(0.0, next - Deadline::now()))));
    std::unique_lock lock(mutex_);
    connections_.sleep_until(0);
    for (int i = 0; i < count; ++i) handle(events[i]);
    if (tcp::Handshakes* const handshakes = connections_.handshakes())
      for (const uint64_t name : handshakes->take_finished()) handle({EPOLLIN, {.u64 = name}});
    acceptor_.expire_visitors();
    detect(liveness::Tick{});
    const double now = Deadline::now();
    next = connections_.advance(now, acceptor_.has_visitors());
    if (now >= next_samples_) take_samples(now);
    next = std::min(next, detector_.next_deadline());
    connections_.sleep_until(next);
    lock.unlock();
    // A caller that could not be accepted keeps the listener readable.
    if (acceptor_.take_accept_failure()) rest(liveness::timers::kFirstBackoff);
  }
}

void TcpLink::handle(const epoll_event& event) {
  const uint64_t name = event.data.u64;
  if (name & tcp::Connections::kName) return connections_.handle(name, event.events);
  const uint32_t index = uint32_t(name);
  switch (name - index) {
    case kWake: return connections_.signal().quiet();
    case kDatagrams: return hear_datagrams(index);
    default: return acceptor_.handle(name);
  }
}

void TcpLink::welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) {
  connection->report_to(samples_[rank]);
  if (const auto group = visits_.find(description.inbox); group != visits_.end())
    group->second->add({rank, description, std::move(connection)});
}

void TcpLink::set_starved(bool starved) {
  if (!starved) starving_since_ = 0;
  if (starved && pattern::are_many(size())) {
    connections_.park_some();
    if (starving_since_ == 0) starving_since_ = Deadline::now();
    starved = Deadline::now() - starving_since_ > liveness::timers::kStarved;
  }
  if (starved_.exchange(starved) != starved) notify_groups();
}

void TcpLink::notify_groups() {
  for (const auto& [inbox, visits] : visits_) visits->notify();
}

void TcpLink::attend(int rank) {
  tcp::NoteStream& notes = notes_.at(rank);
  const bool readable =
      notes.read([&](const tcp::ControlMessage& word, const Note& note) { on_received(rank, word, note); });
  notes.write();
  changed_.notify_all();
  if (!readable) detect(Detector::Removed{rank, liveness::PeerState::detached});
}

void TcpLink::on_received(int rank, const tcp::ControlMessage& word, const Note& note) {
  using Kind = tcp::ControlMessage::Kind;
  switch (word.kind) {
    case Kind::heartbeat: return hear_heartbeat(rank, Detector::Via::tcp, word.value, word.number);
    case Kind::goodbye: return detect(Detector::Goodbye{rank, word.value != 0});
    case Kind::invite:
    case Kind::ended:
      if (word.number < uint32_t(size()) && word.value < uint64_t(size())) pass_on(word);
      return;
    case Kind::ping:
    case Kind::handshake_ping:
    case Kind::reply:
      if (word.number < uint32_t(size()) && word.value < uint64_t(size())) hear_relayed(word);
      return;
    case Kind::key: return authenticator_.learn_key_word(rank, word.value);
    case Kind::message: return certificates_.receive(rank, word);
    case Kind::note:
      if (Note answer; take(note, answer)) send(rank, answer);
      if (note.failure.kind) relay_failure(note);
      if (const auto group = visits_.find(note.inbox); group != visits_.end()) group->second->notify();
      return;
    case Kind::call:
    case Kind::close:
    case Kind::park: return connections_.on_received(rank, word);
  }
}

void TcpLink::relay_failure(const Note& heard) {
  Note note{};
  note.kind = Note::Kind::failure;
  note.failure = heard.failure;
  for (const LinkAddress& next : take_relays(heard.inbox)) {
    note.inbox = next.inbox;
    send(next.rank, note);
  }
}

void TcpLink::send(int rank, const tcp::ControlMessage& word) {
  if (!health_of(rank).is_final()) contact(rank).send(word);
}

void TcpLink::send(int peer, Note note) {
  if (peer == rank() || health_of(peer).is_final()) return;
  tcp::NoteStream& notes = contact(peer);
  if (note.kind == Note::Kind::question && notes.backlog() > kMostQuestions) return;
  amend(note, peer);
  notes.send({tcp::ControlMessage::Kind::note}, &note);
}

}  // namespace pycoll

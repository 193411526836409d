// What the link's thread does: it lets connections in, hears what others tell, and gives signs of life.
#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>

#include "transport/tcp/tcp_link.h"

namespace pycoll {
namespace {

constexpr int kBeats = 8;             // signs of life in the time after which a rank that gives none is lost
constexpr int kRepeats = 10;          // round trips in which a sign that the network loses gets through
constexpr int kDatagramsAtOnce = 64;  // so that a flood of them does not hold the mutex
constexpr double kLongestSleep = 1;   // seconds, so that visitors leave in time however rare heartbeats are

}  // namespace

void TcpLink::run() {
  // Where it may, it comes before who computes: then nobody is silent because his machine is busy.
  const sched_param urgent{.sched_priority = 1};
  pthread_setschedparam(pthread_self(), SCHED_RR | SCHED_RESET_ON_FORK, &urgent);
  const double pause = silence() / kBeats;
  while (!stopping_) {
    epoll_event events[64];
    const double until = std::min(next_beat_ - Deadline::now(), kLongestSleep);
    const int count = epoll_wait(epoll_.fd(), events, 64, int(std::ceil(1000 * std::clamp(until, 0.0, pause))));
    const std::lock_guard lock(mutex_);
    for (int i = 0; i < count; ++i) handle(events[i].data.u64);
    while (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
    if (const double time = Deadline::now(); time >= next_beat_) {
      beat(time);
      next_beat_ = time + pause;
    }
  }
}

void TcpLink::handle(uint64_t name) {
  const uint32_t which = uint32_t(name);
  switch (name - which) {
    case kListener: return void(accept(listeners_[which]));
    case kStop: return;
    case kDatagrams: return hear_datagrams(which);
    case kVisitor: return greet(int(which));
    default: return hear(int(which));
  }
}

// True if somebody was there, or may be. The oldest visitor makes room, since the newest may be a rank.
bool TcpLink::accept(tcp::Socket& listener) {
  tcp::Socket socket = listener.accept();
  const int fd = socket.fd();
  if (fd < 0 && (errno == EAGAIN || errno == EWOULDBLOCK)) return false;
  const bool starved = fd < 0 && (errno == EMFILE || errno == ENFILE);
  if (starved && !visitors_.empty()) {
    admit_or_refuse(visitors_.take_oldest());
    return true;
  }
  if (starved_.exchange(starved) != starved)
    for (const auto& [inbox, visits] : visits_) visits->notify();
  if (fd < 0) {  // perhaps the visitor is still there
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
    return false;
  }
  watch(fd, kVisitor + uint64_t(fd));
  visitors_.add(std::move(socket));
  greet(fd);
  if (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
  return true;
}

// No more than the backlog can have waited when this began, so a flood does not keep it going.
void TcpLink::let_all_in() {
  for (tcp::Socket& listener : listeners_)
    for (int i = 0; i <= tcp::Socket::kBacklog && accept(listener); ++i) {
    }
  for (const int fd : visitors_.sockets()) greet(fd);
}

void TcpLink::greet(int fd) {
  if (std::optional<tcp::Visitor> visitor = visitors_.read(fd)) admit_or_refuse(std::move(*visitor));
}

void TcpLink::admit_or_refuse(tcp::Visitor visitor) {
  epoll_.drop(visitor.socket.fd());
  if (visitor.has_greeted() && visitor.hello.purpose != tcp::Hello::Purpose::alive &&
      authenticator_.accept(visitor.hello))
    admit(visitor.hello, std::move(visitor.socket));
  else
    refuse();
}

void TcpLink::hear_datagrams(size_t socket) {
  for (int i = 0; i < kDatagramsAtOnce; ++i) {
    const std::optional<tcp::Hello> hello = datagrams_.next(socket);
    if (!hello) return;
    if (hello->purpose != tcp::Hello::Purpose::alive || !authenticator_.accept(*hello))
      refuse();
    else if (others_[size_t(hello->from)].address)
      others_[size_t(hello->from)].heartbeat.heard(Deadline::now());
  }
}

void TcpLink::admit(const tcp::Hello& hello, tcp::Socket socket) {
  if (hello.purpose == tcp::Hello::Purpose::data) {
    const auto group = visits_.find(hello.inbox);
    if (group == visits_.end()) return refuse();
    return group->second->add(hello, std::move(socket));
  }
  Other& other = others_[size_t(hello.from)];
  if (hello.from <= rank_ || other.address) return refuse();  // who has been here already
  const tcp::Hello answer = authenticator_.answer(hello);
  const iovec from[] = {{const_cast<tcp::Hello*>(&answer), sizeof answer}};
  try {
    if (socket.write(from) != sizeof answer) return;
    other.caller = socket.peer_address();
  } catch (const tcp::Socket::Broken&) {
    return;
  }
  const int fd = socket.fd();
  other.notes = tcp::NoteStream(std::move(socket));
  watch(fd, uint64_t(hello.from));
}

void TcpLink::hear(int rank) {
  Other& other = others_[size_t(rank)];
  if (!other.notes) return;
  const bool open = other.notes.read([&](const tcp::Word& word, const Note& note) {
    if (!other.address) {  // its first word: it has chosen this connection
      other.address = other.caller;
      other.heartbeat = tcp::Heartbeat(Deadline::now());
      joined_.notify_all();
    }
    other.heartbeat.heard(Deadline::now());
    // A rank that was cut off has found all others silent, and its reports arrive when the partition heals.
    if (word.kind == tcp::Word::Kind::lost && !other.silent && word.rank >= 0 && word.rank < size() &&
        word.rank != rank_)
      lose(word.rank, true);
    if (word.kind != tcp::Word::Kind::note) return;
    if (Note answer; take(note, answer)) other.tell(answer);
    if (const auto group = visits_.find(note.inbox); group != visits_.end()) group->second->notify();
  });
  if (open) return;
  other.notes.close();
  let_all_in();  // its last data may have come by connections that nobody has looked at yet
  if (other.address) lose(rank, false);
}

void TcpLink::lose(int rank, bool silent) {
  Other& other = others_[size_t(rank)];
  if (other.gone) return;
  other.gone = ++ends_;
  other.silent = silent;
  for (const auto& [inbox, visits] : visits_) visits->notify();
}

// Signs of life to those who watch this rank, and a look at those whom it watches.
void TcpLink::beat(double time) {
  const double late = std::max(0.0, next_beat_ > 0 ? time - next_beat_ : 0);
  for (int rank = 0; rank < size(); ++rank) {
    Other& other = others_[size_t(rank)];
    other.notes.write();
    if (!other.watched || !other.address || other.gone || other.here) continue;
    other.notes.send({tcp::Word::Kind::heartbeat, 0});
    tcp::Hello alive;
    alive.purpose = tcp::Hello::Purpose::alive;
    if (other.listens) datagrams_.send(*other.address, sign(alive, rank));
    other.heartbeat.excuse(late);
    if (!other.heartbeat.silent(time, silence()) ||
        !other.heartbeat.silent(time, silence() + kRepeats * other.notes.socket().round_trip()))
      continue;
    lose(rank, true);
    for (Other& each : others_)
      if (!each.gone) each.notes.send({tcp::Word::Kind::lost, rank});
  }
}

}  // namespace pycoll

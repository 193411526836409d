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

constexpr int kBeats = 8;     // signs of life in the time after which a rank that gives none is lost
constexpr int kRepeats = 10;  // round trips in which a sign that the network loses gets through

}  // namespace

void TcpLink::run() {
  // Where it may, it comes before who computes: then nobody is silent because his machine is busy.
  const sched_param urgent{.sched_priority = 1};
  pthread_setschedparam(pthread_self(), SCHED_RR | SCHED_RESET_ON_FORK, &urgent);
  const double pause = silence() / kBeats;
  while (!stopping_) {
    epoll_event events[64];
    const double until = next_beat_ - Deadline::now();
    const int count = epoll_wait(epoll_.fd(), events, 64, int(std::ceil(1000 * std::clamp(until, 0.0, pause))));
    const std::lock_guard lock(mutex_);
    for (int i = 0; i < count; ++i) handle(events[i].data.u64);
    if (const double time = Deadline::now(); time >= next_beat_) {
      beat(time);
      next_beat_ = time + pause;
    }
  }
}

void TcpLink::handle(uint64_t name) {
  if (name == kListener) return void(accept());
  if (name == kStop) return;
  if (name == kDatagrams) return hear_datagrams();
  if (name >= kVisitor) return greet(int(name - kVisitor));
  hear(int(name));
}

// True if somebody was there.
bool TcpLink::accept() {
  tcp::Socket socket = listener_.accept();
  const int fd = socket.fd();
  if (fd < 0 && (errno == EAGAIN || errno == EWOULDBLOCK)) return false;
  const bool starved = fd < 0 && (errno == EMFILE || errno == ENFILE);
  if (starved_.exchange(starved) != starved)
    for (const auto& [inbox, visits] : visits_) visits->notify();
  if (fd < 0) {  // perhaps the visitor is still there
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
    return false;
  }
  watch(fd, kVisitor + uint64_t(fd));
  if (!visitors_.add(std::move(socket))) refuse();
  return true;
}

void TcpLink::let_all_in() {
  while (accept()) {
  }
  for (const int fd : visitors_.sockets()) greet(fd);
}

void TcpLink::greet(int fd) {
  std::optional<tcp::Visitor> visitor = visitors_.read(fd);
  if (!visitor) return;
  epoll_.drop(fd);
  if (visitor->has_greeted() && visitor->hello.is_for(rank_, size(), job_))
    admit(visitor->hello, std::move(visitor->socket));
  else
    refuse();
}

// Datagrams of strangers are counted, too.
void TcpLink::hear_datagrams() {
  while (const std::optional<tcp::Hello> hello = datagrams_.next()) {
    if (hello->purpose != tcp::Hello::Purpose::alive || !hello->is_for(rank_, size(), job_))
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
  if (hello.purpose != tcp::Hello::Purpose::notes || hello.from <= rank_ || other.address)
    return refuse();  // who has been here already
  const tcp::Hello answer = hello_to(hello.from);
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
    tcp::Hello alive = hello_to(rank);
    alive.purpose = tcp::Hello::Purpose::alive;
    datagrams_.send(*other.address, alive);
    other.heartbeat.excuse(late);
    if (!other.heartbeat.silent(time, silence()) ||
        !other.heartbeat.silent(time, silence() + kRepeats * other.notes.socket().round_trip()))
      continue;
    lose(rank, true);
    for (Other& each : others_)
      if (!each.gone) each.notes.send({tcp::Word::Kind::lost, rank});
  }
  refused_ += visitors_.expire();
}

}  // namespace pycoll

// What the link's thread does: it lets sockets in, keeps connections going, and hears what others tell.
#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>

#include "transport/tcp/tcp_link.h"

namespace pycoll {
namespace {

constexpr int kBeats = 8;         // signs of life in the time after which a rank that gives none is suspected
constexpr double kJudge = 0.005;  // seconds between two looks at a rank whose socket has broken
// Questions are asked again, so they may be left out for a rank that has not read so many bytes.
constexpr size_t kMostQuestions = 64 << 10;

}  // namespace

void TcpLink::run() {
  // Where it may, it comes before who computes: then nobody is silent because his machine is busy.
  const sched_param urgent{.sched_priority = 1};
  pthread_setschedparam(pthread_self(), SCHED_RR | SCHED_RESET_ON_FORK, &urgent);
  for (double next = 0; !stopping_;) {
    epoll_event events[64];
    const int count = epoll_wait(epoll_.fd(), events, 64, int(std::ceil(1000 * std::max(0.0, next - Deadline::now()))));
    const std::lock_guard lock(mutex_);
    for (int i = 0; i < count; ++i) handle(events[i]);
    while (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
    const double now = Deadline::now();
    if (now >= next_beat_) {
      beat(now);
      next_beat_ = now + limits().suspicion / kBeats;
    }
    if (breaks_ && now >= next_judgement_) {
      for (int rank = 0; rank < size(); ++rank)
        if (others_[size_t(rank)].broken) judge_break(rank, now);
      next_judgement_ = now + (now - last_break_ < 1 ? kJudge : 10 * kJudge);
    }
    next = std::min(connections_.advance(now), next_beat_);
    if (breaks_) next = std::min(next, next_judgement_);
  }
}

void TcpLink::handle(const epoll_event& event) {
  const uint64_t name = event.data.u64;
  if (name & tcp::Connections::kName) return connections_.handle(name, event.events);
  const uint32_t which = uint32_t(name);
  switch (name - which) {
    case kListener: return accept(listeners_[which]);
    case kWake: return connections_.signal().quiet();
    case kDatagrams: return hear_datagrams(which);
    default: return greet(int(which));
  }
}

// The oldest visitor makes room, since the newest may be a rank.
void TcpLink::accept(tcp::Socket& listener) {
  tcp::Socket socket = listener.accept();
  if (!socket && (errno == EAGAIN || errno == EWOULDBLOCK)) return;
  const bool starved = !socket && (errno == EMFILE || errno == ENFILE);
  if (starved && !visitors_.empty()) return admit_or_refuse(visitors_.take_oldest());
  set_starved(starved);
  if (socket) return take_visitor(std::move(socket));
  std::this_thread::sleep_for(std::chrono::milliseconds(1));  // The caller may still be there.
}

void TcpLink::adopt(int fd) {
  const std::lock_guard lock(mutex_);
  take_visitor(tcp::Socket::adopt(fd));
  connections_.signal().notify();
}

void TcpLink::take_visitor(tcp::Socket socket) {
  const int fd = socket.fd();
  watch(fd, kVisitor + uint64_t(fd));
  visitors_.add(std::move(socket));
  greet(fd);
  if (visitors_.oldest_must_leave()) admit_or_refuse(visitors_.take_oldest());
}

void TcpLink::greet(int fd) {
  if (std::optional<tcp::Visitor> visitor = visitors_.read(fd)) admit_or_refuse(std::move(*visitor));
}

void TcpLink::admit_or_refuse(tcp::Visitor visitor) {
  epoll_.drop(visitor.socket.fd());
  const bool proven = visitor.has_greeted() && visitor.hello.purpose == tcp::Hello::Purpose::connect &&
                      authenticator_.accept(visitor.hello);
  if (proven) note_life(visitor.hello.from);
  if (!proven || !connections_.admit(visitor.hello, std::move(visitor.socket))) refuse();
}

void TcpLink::welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) {
  if (const auto group = visits_.find(description.inbox); group != visits_.end())
    group->second->add({rank, description, std::move(connection)});
}

void TcpLink::set_starved(bool starved) {
  if (starved_.exchange(starved) != starved) notify_groups();
}

void TcpLink::notify_groups() {
  for (const auto& [inbox, visits] : visits_) visits->notify();
}

void TcpLink::attend(int rank) {
  using State = tcp::Connection::State;
  Other& other = others_[size_t(rank)];
  const tcp::Connection& connection = other.notes.connection();
  const bool readable = other.notes.read([&](const tcp::Word& word, const Note& note) { hear(rank, word, note); });
  other.notes.write();
  changed_.notify_all();
  if (other.gone) return;
  if (!readable) return lose(rank, false);
  const bool up = connection.state() == State::open || connection.state() == State::replaying;
  const tcp::Connection::Break how = connection.last_break();
  const bool broken = how == tcp::Connection::Break::closed || how == tcp::Connection::Break::reset;
  if ((up || broken) && !std::exchange(other.joined, true)) {
    other.heartbeat = tcp::Heartbeat(limits().suspicion, Deadline::now());
    ++joined_;
  }
  if (connection.state() == State::greeting) note_life(rank);
  if (broken == other.broken.has_value()) return;
  last_break_ = Deadline::now();
  breaks_ += broken ? 1 : -1;
  other.broken = broken ? std::optional(Break{Deadline::now()}) : std::nullopt;
}

void TcpLink::hear(int rank, const tcp::Word& word, const Note& note) {
  using Kind = tcp::Word::Kind;
  switch (word.kind) {
    case Kind::heartbeat: return hear_heartbeat(rank, word.number, word.value);
    case Kind::suspect:  // The sender may be the one that is cut off, so this rank finds out for itself.
      if (word.number < uint32_t(size()) && int(word.number) != rank_) probe(int(word.number));
      return;
    case Kind::note:
      if (Note answer; take(note, answer)) send(rank, answer);
      if (const auto group = visits_.find(note.inbox); group != visits_.end()) group->second->notify();
      return;
    default: return connections_.hear(rank, word);
  }
}

void TcpLink::send(int rank, const tcp::Word& word) {
  if (!others_[size_t(rank)].gone) others_[size_t(rank)].notes.send(word);
}

void TcpLink::send(int rank, Note note) {
  Other& other = others_[size_t(rank)];
  if (rank == rank_ || other.gone || (note.kind == Note::Kind::question && other.notes.backlog() > kMostQuestions))
    return;
  amend(note, rank);
  other.notes.send({tcp::Word::Kind::note}, &note);
}

}  // namespace pycoll

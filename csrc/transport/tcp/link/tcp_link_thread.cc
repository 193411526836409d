// What the link's thread does: it lets sockets in, keeps connections going, and hears what others tell.
#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>

#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

constexpr int kBeats = 8;         // signs of life in the time after which a rank that gives none is suspected
constexpr double kJudge = 0.005;  // seconds between two looks at a rank whose socket has broken
// Questions are asked again, so they may be left out for a rank that has not read so many bytes.
constexpr size_t kMostQuestions = 64 << 10;
constexpr double kIdleBeat = 1;       // seconds between two beats where nobody needs them
constexpr double kStarving = 5;       // seconds in which parking may bring descriptors back
constexpr size_t kMostRefusals = 64;  // that wait to be taken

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
      next_beat_ = now + (sparse_ && here_ == size() ? kIdleBeat : limits().suspicion / kBeats);
    }
    if (breaks_ && now >= next_judgement_) {
      for (const int rank : met_)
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
  if (is_secure()) socket.secure(*authenticator_.tls(), tcp::Tls::Side::callee);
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
                      authenticator_.may_be(visitor.hello.from, visitor.socket) && authenticator_.accept(visitor.hello);
  if (proven) {
    contact(visitor.hello.from, true);
    note_life(visitor.hello.from);
  } else if (is_secure()) {
    note_refusal(visitor);
  }
  if (!proven || !connections_.admit(visitor.hello, std::move(visitor.socket))) refuse();
}

// One that merely left is not noted: ranks give calls up when both ends have dialled.
void TcpLink::note_refusal(const tcp::Visitor& visitor) {
  const tcp::Tls& tls = *visitor.socket.tls();
  const tcp::Tls::Failure why =
      visitor.has_greeted() ? tcp::Tls::Failure{"no rank", "it is not the rank that it says it is"} : tls.failure();
  if (why.reason.empty() || refusals_.size() == kMostRefusals) return;
  refusals_.push_back({visitor.address, why.reason, why.sentence, tls.peer().certificate});
}

void TcpLink::welcome(int rank, const tcp::Description& description, tcp::SharedConnection connection) {
  if (const auto group = visits_.find(description.inbox); group != visits_.end())
    group->second->add({rank, description, std::move(connection)});
}

void TcpLink::set_starved(bool starved) {
  if (!starved) starving_since_ = 0;
  if (starved && sparse_) {
    connections_.park_some();
    if (starving_since_ == 0) starving_since_ = Deadline::now();
    starved = Deadline::now() - starving_since_ > kStarving;
  }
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
  other.reached |= up;
  other.refusing &= connection.state() == State::down && !connections_.parked_at(rank);
  const bool broken = how == tcp::Connection::Break::closed || how == tcp::Connection::Break::reset || other.refusing;
  if ((up || broken) && !std::exchange(other.joined, true)) {
    other.heartbeat = tcp::Heartbeat(limits().suspicion, Deadline::now());
    ++joined_;
  }
  if (connection.state() == State::greeting) note_life(rank);
  set_broken(rank, broken);
}

void TcpLink::set_broken(int rank, bool broken) {
  Other& other = others_[size_t(rank)];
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
      if (word.number < uint32_t(size()) && others_[word.number].lasting) probe(int(word.number));
      return;
    case Kind::invite:
    case Kind::ended:
      if (sparse_ && word.number < uint32_t(size()) && word.value < uint64_t(size())) pass_on(word);
      return;
    case Kind::key: return authenticator_.learn_key_word(rank, word.value);
    case Kind::note:
      if (Note answer; take(note, answer)) send(rank, answer);
      if (note.failure.kind) relay_failure(note);
      if (const auto group = visits_.find(note.inbox); group != visits_.end()) group->second->notify();
      return;
    default: return connections_.hear(rank, word);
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

// A firewall may let calls through in one direction only. And if the rank has ended, those who watched it know.
void TcpLink::invite(int rank) {
  if (!has_given_up(rank)) pass_on({tcp::Word::Kind::invite, uint32_t(rank), uint64_t(rank_)});
}

// To the neighbour that is nearest to the rank that it is for. Every hop comes nearer, so none goes round in circles.
void TcpLink::pass_on(const tcp::Word& word) {
  const int to = int(word.number), subject = int(word.value);
  const bool invites = word.kind == tcp::Word::Kind::invite;
  if (retired_ || subject == to) return;  // A retired link counts ranks as ended that have only gone on.
  if (to == rank_) {
    if (others_[size_t(subject)].gone) return;
    contact(subject);
    return invites ? connections_.unpark(subject) : lose(subject, true);
  }
  if (invites && others_[size_t(to)].ended) return pass_on({tcp::Word::Kind::ended, uint32_t(subject), uint64_t(to)});
  const auto distance = [&](int rank) {
    return std::min((rank - to + size()) % size(), (to - rank + size()) % size());
  };
  int next = rank_;
  for (const int rank : lasting_)
    if (!others_[size_t(rank)].gone && !is_suspected(rank) && distance(rank) < distance(next)) next = rank;
  if (next != rank_) send(next, word);
}

void TcpLink::send(int rank, const tcp::Word& word) {
  if (!others_[size_t(rank)].gone) contact(rank).notes.send(word);
}

void TcpLink::send(int rank, Note note) {
  if (rank == rank_ || others_[size_t(rank)].gone) return;
  Other& other = contact(rank);
  if (note.kind == Note::Kind::question && other.notes.backlog() > kMostQuestions) return;
  amend(note, rank);
  other.notes.send({tcp::Word::Kind::note}, &note);
}

}  // namespace pycoll

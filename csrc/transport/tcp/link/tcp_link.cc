#include "transport/tcp/link/tcp_link.h"

#include <algorithm>
#include <deque>
#include <system_error>

#include "core/interrupt.h"
#include "core/log.h"
#include "pattern/dissemination.h"
#include "pattern/many_ranks.h"

namespace pycoll {
namespace {

constexpr double kAsk = 0.5;        // seconds between two questions
constexpr double kLeaveParked = 5;  // seconds for which a look at a rank does not bring its sockets back
constexpr double kLastWords = 0.5;  // that notes get to arrive after a failure
constexpr double kLastNotes = 10;   // that they get at the end
constexpr double kLastData = 60;    // that data get at least, as long as their receiver is heard
constexpr size_t kKeptLinks = 8, kKeptPorts = 64;
constexpr size_t kMostNamed = 4;    // ranks that cannot be reached
constexpr double kUnexplained = 2;  // seconds that the end of a link may take before the log says why
constexpr int kPortAttempts = 32;

// What stays for ranks that were given up. Never destroyed: links may end while the process does.
struct Retired {
  std::mutex mutex;
  std::deque<std::unique_ptr<TcpLink>> links;
  std::deque<std::vector<tcp::Socket>> ports;
};
Retired& retired() {
  static Retired& all = *new Retired;
  return all;
}

// The port that is free at the first address may be taken at another.
std::vector<tcp::Socket> listen_at_one_port(const std::vector<std::string>& hosts, int rank) {
  PYCOLL_CHECK(!hosts.empty(), "tcp: rank ", rank, " got no address to listen at, wanted at least one");
  for (int attempt = 0; attempt < kPortAttempts; ++attempt) {
    std::vector<tcp::Socket> listeners;
    for (const std::string& host : hosts) {
      tcp::Socket listener = tcp::Socket::listen(host, listeners.empty() ? 0 : listeners.front().own_address().port());
      if (!listener) break;
      // A rank's connection then comes with its hello, and never waits among the visitors, where others could push it
      // out.
      listener.defer_accept(tcp::Visitor::kGreeting);
      listeners.push_back(std::move(listener));
    }
    if (listeners.size() == hosts.size()) return listeners;
  }
  throw TransportError(
      concat("tcp: rank ", rank, " found no port that is free at all of its ", hosts.size(), " addresses"));
}

}  // namespace

TcpLink::TcpLink(const tcp::Key& key, int rank, int size, Silence silence, const std::vector<std::string>& hosts,
                 std::shared_ptr<const tcp::TlsContext> tls)
    : Link(silence),
      rank_(rank),
      listeners_(listen_at_one_port(hosts, rank)),
      port_(listeners_.front().own_address().port()),
      datagrams_(hosts, port_),
      authenticator_(key, rank, size, std::move(tls)),
      connections_(*this, authenticator_, epoll_),
      others_(size_t(size)),
      sparse_(size > pattern::kFewRanks && !is_secure()) {
  // Few watch each other, and no set of ranks is watched by its own members only.
  const pattern::Dissemination graph{rank, size};
  for (int round = 0; round < graph.rounds(); ++round)
    for (const int other : {graph.above(round), graph.below(round)}) others_[size_t(other)].watched = true;
  for (int other = 0; other < size; ++other) {
    if (other == rank || (sparse_ && !others_[size_t(other)].watched)) continue;
    others_[size_t(other)].lasting = true;
    lasting_.push_back(other);
    contact(other);
    for (uint32_t i = 0; is_secure() && i < tcp::Authenticator::kKeyWords; ++i)
      send(other, tcp::Word{tcp::Word::Kind::key, 0, authenticator_.key_word(other, i)});
  }
  for (size_t i = 0; i < listeners_.size(); ++i) watch(listeners_[i].fd(), kListener + i);
  watch(connections_.signal().fd(), kWake);
  for (size_t i = 0; i < datagrams_.sockets().size(); ++i) watch(datagrams_.sockets()[i].fd(), kDatagrams + i);
  try {
    thread_ = std::thread([this] { run(); });
  } catch (const std::system_error& refused) {
    throw TransportError(
        concat("tcp: rank ", rank, " could not start the thread of the failure detector: ", refused.what()));
  }
}

// The ports close first, so that whoever sees a socket end and calls is refused.
TcpLink::~TcpLink() {
  stopping_ = true;
  connections_.signal().notify();
  thread_.join();
  listeners_.clear();
}

// A rank that was silent may come back long after the others have gone over to another link. It is told then that they
// have. Of older links the ports stay open at least: else it would take all for dead, and go on alone beside them.
void TcpLink::retire(std::unique_ptr<TcpLink> link) {
  link->linger(false);
  Retired& all = retired();
  const std::lock_guard retiring(all.mutex);
  for (auto& each : all.links)
    if (each->in_fork()) (void)each.release();
  std::erase_if(all.links, [](const auto& each) { return !each || !each->has_strays(); });
  if (!link->has_strays()) return;
  {
    const std::lock_guard lock(link->mutex_);
    link->retired_ = true;
    for (int rank = 0; rank < link->size(); ++rank)
      if (rank != link->rank_ && !link->has_given_up(rank) && !link->others_[size_t(rank)].gone) {
        link->connections_.drop(rank);
        link->lose(rank, true);
      }
  }
  all.links.push_back(std::move(link));
  if (all.links.size() <= kKeptLinks) return;
  TcpLink& oldest = *all.links.front();
  std::vector<tcp::Socket>& ports = all.ports.emplace_back();
  for (const tcp::Socket& listener : oldest.listeners_) ports.push_back(listener.share());
  all.links.pop_front();
  if (all.ports.size() > kKeptPorts) all.ports.pop_front();
}

bool TcpLink::has_strays() {
  const std::lock_guard lock(mutex_);
  for (const int rank : met_)
    if (const Other& other = others_[size_t(rank)];
        has_given_up(rank) && !other.ended && (other.gone || !other.notes.flushed()))
      return true;
  return false;
}

void TcpLink::watch(int fd, uint64_t name) {
  epoll_.set(fd, EPOLLIN | EPOLLRDHUP, name);
}

// All ranks have listened since the start, so one that is met later is owed an answer from the first moment.
TcpLink::Other& TcpLink::contact(int rank, bool called) {
  Other& other = others_[size_t(rank)];
  if (other.notes) return other;
  other.notes = tcp::NoteStream(connections_.contact(rank, other.lasting, called));
  other.joined = !other.lasting;
  other.heartbeat = tcp::Heartbeat(limits().suspicion, Deadline::now());
  met_.push_back(rank);
  return other;
}

bool TcpLink::has_met(int rank) {
  const std::lock_guard lock(mutex_);
  const Other& other = others_[size_t(rank)];
  return other.lasting || (other.notes && (other.reached || !other.gone));
}

// ---- At the start

void TcpLink::connect(std::vector<tcp::Place> places, const std::vector<std::string>& interfaces) {
  PYCOLL_CHECK(int(places.size()) == size(), "tcp: rank ", rank_, " got ", places.size(), " places, wanted ", size());
  for (const tcp::Place& place : places) {  // The thread could not raise what is wrong with an address.
    PYCOLL_CHECK(!place.hosts.empty(), "tcp: rank ", rank_, " got no address of host ", place.name, ", wanted one");
    for (const auto* hosts : {&place.hosts, &place.rails})
      for (const std::string& host : *hosts) tcp::Address(host, place.port);
  }
  const std::lock_guard lock(mutex_);
  connections_.connect(std::move(places), interfaces);
}

std::vector<std::pair<int, std::string>> TcpLink::await_joined(double seconds) {
  std::unique_lock lock(mutex_);
  int joined = joined_;
  for (Deadline deadline = Deadline::after(seconds); joined_ < int(lasting_.size()) && !deadline.passed();) {
    changed_.wait_for(lock, std::chrono::milliseconds(20));
    if (std::exchange(joined, joined_) != joined_) deadline = Deadline::after(seconds);
    lock.unlock();
    poll_interrupt();
    lock.lock();
  }
  std::vector<std::pair<int, std::string>> missing;
  for (const int rank : lasting_)
    if (!others_[size_t(rank)].joined && missing.size() < kMostNamed)
      missing.emplace_back(rank, connections_.trouble(rank));
  return missing;
}

void TcpLink::introduce(int rank, ProcessId process) {
  const std::lock_guard lock(mutex_);
  here_ += (process.pid != 0) - std::exchange(others_[size_t(rank)].here, process.pid != 0);
  if (process.pid != 0 && is_suspected(rank)) set_silence(rank, 0);
}

uint32_t TcpLink::new_inbox() {
  const uint32_t inbox = Link::new_inbox();
  const std::lock_guard lock(mutex_);
  visits_[inbox] = std::make_shared<tcp::Visits>();
  return inbox;
}

double TcpLink::round_trip() {
  const std::lock_guard lock(mutex_);
  double longest = 0;
  for (const int rank : lasting_) longest = std::max(longest, connections_.round_trip(rank));
  return longest;
}

uint64_t TcpLink::carried() {
  const std::lock_guard lock(mutex_);
  return connections_.carried();
}

// ---- With TLS

std::vector<std::string> TcpLink::certificates() {
  const std::lock_guard lock(mutex_);
  std::vector<std::string> all;
  for (int rank = 0; rank < size(); ++rank)
    all.push_back(others_[size_t(rank)].gone ? "" : authenticator_.certificate(rank));
  return all;
}

void TcpLink::expel(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < size() && rank != rank_, "expel: rank ", rank_, " got rank ", rank,
               ", wanted another of ", size());
  const std::lock_guard lock(mutex_);
  connections_.drop(rank);
  if (!others_[size_t(rank)].gone) lose(rank, true);
}

void TcpLink::renew() {
  const std::lock_guard lock(mutex_);
  connections_.renew();
}

std::vector<TcpLink::Refusal> TcpLink::take_refusals() {
  const std::lock_guard lock(mutex_);
  return std::exchange(refusals_, {});
}

// ---- For the groups

std::shared_ptr<tcp::Visits> TcpLink::visits(uint32_t inbox) {
  const std::lock_guard lock(mutex_);
  return visits_.at(inbox);
}

void TcpLink::drop(uint32_t inbox) {
  const std::lock_guard lock(mutex_);
  visits_.erase(inbox);
}

tcp::SharedConnection TcpLink::open(int rank, const tcp::Description& description) {
  const std::lock_guard lock(mutex_);
  contact(rank);
  return connections_.open(rank, description);
}

size_t TcpLink::rails(int rank) {
  const std::lock_guard lock(mutex_);
  contact(rank);
  return connections_.routes(rank).rails();
}

void TcpLink::tell(int rank, const Note& note) {
  const std::lock_guard lock(mutex_);
  send(rank, note);
}

void TcpLink::flush() {
  const auto flushed = [this] {
    for (const int rank : met_) {
      const Other& other = others_[size_t(rank)];
      if (other.joined && !other.gone && !other.refusing && !is_suspected(rank) && !other.notes.flushed()) return false;
    }
    return true;
  };
  std::unique_lock lock(mutex_);
  for (const Deadline deadline = Deadline::after(kLastWords); !flushed() && !deadline.passed();)
    changed_.wait_for(lock, std::chrono::milliseconds(1));
}

void TcpLink::linger(bool interruptible) {
  const Deadline for_notes = Deadline::after(kLastNotes),
                 for_data = Deadline::after(std::max(limits().patience, kLastData));
  const auto is_done = [&](int rank) {
    const Other& other = others_[size_t(rank)];
    if (!other.joined || other.gone || has_given_up(rank) || other.silence >= limits().patience) return true;
    return (for_notes.passed() || other.refusing || other.notes.flushed()) && connections_.has_delivered(rank);
  };
  std::unique_lock lock(mutex_);
  if (!lingers_.exchange(false)) return;
  const Deadline unexplained = Deadline::after(kUnexplained);
  bool explained = false;
  for (int rank = 0; rank < size(); ++rank)
    while (!is_done(rank) && !for_data.passed()) {
      changed_.wait_for(lock, std::chrono::milliseconds(1));
      const bool explains = interruptible && unexplained.passed() && !std::exchange(explained, true);
      lock.unlock();
      if (explains)
        log_warning(concat("rank ", rank_, " delays its exit because rank ", rank,
                           " has not yet received all data sent to it; it gives up after ", std::ceil(for_data.left()),
                           " s, or at Ctrl-C"));
      if (interruptible) poll_interrupt();
      lock.lock();
    }
  lingers_ = !for_notes.passed();  // One wait in vain is enough.
  lock.unlock();
  flush();
}

Link::Life TcpLink::look_at(int rank, const Note& question) {
  const std::lock_guard lock(mutex_);
  Other& other = others_[size_t(rank)];
  if (other.gone) return Life::gone;
  contact(rank);
  if (const double parked = connections_.parked_at(rank); parked && !is_suspected(rank)) {
    if (Deadline::now() - parked < kLeaveParked) return Life::alive;
    connections_.unpark(rank);
  }
  probe(rank);
  if (is_suspected(rank)) return Life::silent;
  if (const double time = Deadline::now(); time - other.asked > kAsk) {
    other.asked = time;
    send(rank, question);
  }
  return Life::alive;
}

double TcpLink::silence(int rank) {
  const std::lock_guard lock(mutex_);
  return others_[size_t(rank)].silence;
}

bool TcpLink::hears_majority_beyond(int ranks) {
  const std::lock_guard lock(mutex_);
  int members = 0, lead = 0;  // in halves of a rank; the first one breaks a tie
  for (int rank = 0; rank < size(); ++rank) {
    if (others_[size_t(rank)].gone || has_given_up(rank)) continue;
    const int weight = members++ ? 2 : 3;
    if (rank != rank_ && !others_[size_t(rank)].lasting) continue;  // The neighbours stand for all.
    if (rank != rank_) probe(rank);
    lead += is_suspected(rank) ? -weight : weight;
  }
  return members > ranks && lead > 0;
}

bool TcpLink::has_ended(int rank) {
  const std::lock_guard lock(mutex_);
  return others_[size_t(rank)].ended;
}

std::string TcpLink::trouble(int rank) {
  const std::lock_guard lock(mutex_);
  return others_[size_t(rank)].notes ? connections_.trouble(rank) : "";
}

int TcpLink::first_gone(const std::vector<int>& ranks) {
  const std::lock_guard lock(mutex_);
  int first = -1;
  for (size_t i = 0; i < ranks.size(); ++i) {
    const int gone = others_[size_t(ranks[i])].gone;
    if (gone && (first < 0 || gone < others_[size_t(ranks[size_t(first)])].gone)) first = int(i);
  }
  return first;
}

}  // namespace pycoll

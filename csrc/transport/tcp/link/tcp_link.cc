#include "transport/tcp/link/tcp_link.h"

#include <algorithm>
#include <cstring>
#include <deque>
#include <system_error>

#include "core/interrupt.h"
#include "core/log.h"
#include "liveness/overlay.h"

namespace pycoll {
namespace {

namespace timers = liveness::timers;

constexpr size_t kKeptLinks = 8, kKeptPorts = 64;
constexpr size_t kMostNamed = 4;    // ranks that cannot be reached
constexpr double kUnexplained = 2;  // seconds that the end of a link may take before the log says why
constexpr int kPortAttempts = 32;
constexpr size_t kKeptAdmissions = 8, kMostMessageBytes = 64 << 20;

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

// Whether what is sent to the rank may still arrive.
bool is_reachable(const liveness::Health& health) {
  return health.state > liveness::PeerState::joining && !health.is_lost();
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

TcpLink::TcpLink(const tcp::Key& key, int rank, int size, liveness::Timeouts timeouts,
                 const std::vector<std::string>& hosts, std::shared_ptr<const tcp::TlsContext> tls)
    : Link(rank, size, timeouts),
      listeners_(listen_at_one_port(hosts, rank)),
      port_(listeners_.front().own_address().port()),
      datagrams_(hosts, port_),
      authenticator_(key, rank, size, std::move(tls)),
      connections_(*this, authenticator_, epoll_),
      pids_(size_t(size)) {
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
  for (const auto& [rank, notes] : notes_) say_goodbye(rank);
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
    for (int rank = 0; rank < link->size(); ++rank)
      if (rank != link->rank() && !link->has_given_up(rank)) link->detach(rank);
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
  for (const auto& [rank, notes] : notes_)
    if (const liveness::Health health = health_of(rank);
        has_given_up(rank) && !health.has_ended() && (health.is_final() || !notes.flushed()))
      return true;
  return false;
}

void TcpLink::detach(int rank) {
  if (notes_.contains(rank)) say_goodbye(rank);
  connections_.drop(rank);
  detect(Detector::Removed{rank, liveness::PeerState::detached});
}

// A rank that was given up is still dialed, so that it learns of its exclusion. That ends after some admissions, unless
// another group uses the rank. It then finds the port open and gets no answer, so it cannot count this rank as dead.
void TcpLink::limit_strays() {
  std::vector<int> fresh;
  for (const auto& [rank, notes] : notes_)
    if (has_given_up(rank) && !health_of(rank).is_final()) fresh.push_back(rank);
  for (std::vector<int>& earlier : strays_) std::erase_if(earlier, [&](int rank) { return !std::erase(fresh, rank); });
  strays_.push_back(std::move(fresh));
  std::erase(strays_, std::vector<int>());
  if (strays_.size() <= kKeptAdmissions) return;
  for (const int rank : strays_.front())
    if (health_of(rank).is_silent() || !connections_.has_data_socket(rank)) detach(rank);
  strays_.pop_front();
}

void TcpLink::watch(int fd, uint64_t name) {
  epoll_.set(fd, EPOLLIN | EPOLLRDHUP, name);
}

// All ranks have listened since the start, so one that is met later is owed an answer from the first moment.
tcp::NoteStream& TcpLink::contact(int rank, Dialer first) {
  tcp::NoteStream& notes = notes_[rank];
  if (notes) return notes;
  const bool is_over = detector_.has_proof_of_end(rank) || health_of(rank).is_final();
  notes = tcp::NoteStream(connections_.contact(rank, is_over ? Dialer::peer : first));
  for (uint32_t i = 0; is_secure() && i < tcp::Authenticator::kKeyWords; ++i)
    notes.queue({tcp::Word::Kind::key, 0, authenticator_.key_word(rank, i)});
  if (is_over) connections_.orphan(rank);
  detect(Detector::Contacted{rank});
  return notes;
}

// ---- At the start, and when ranks join

void TcpLink::grow(int size) {
  const std::lock_guard lock(mutex_);
  if (size <= size_) return;
  limit_strays();
  authenticator_.grow(size);
  detector_.grow(size);
  pids_.resize(size_t(size));
  // They count only once they have a place, since their join may fail before.
  for (int peer = size_.exchange(size); peer < size; ++peer) detect(Detector::Excluded{peer});
}

bool TcpLink::remains(int rank) const {
  return !has_given_up(rank) && !detector_.has_proof_of_end(rank) && !health_of(rank).has_ended();
}

// Nobody reports the end of a rank to the ranks of its own host, so the process table is read here.
bool TcpLink::is_covered_by(const std::set<int>& ranks) {
  const std::lock_guard lock(mutex_);
  for (int peer = 0; peer < size(); ++peer) {
    if (ranks.contains(peer) || !remains(peer)) continue;
    if (pids_[size_t(peer)]) carry_out({Detector::Action::Kind::check_process, peer});
    if (remains(peer)) return false;
  }
  return true;
}

std::vector<int> TcpLink::neighbours() {
  const std::lock_guard lock(mutex_);
  std::vector<int> ranks = detector_.neighbours();
  std::erase_if(ranks, [this](int rank) { return !remains(rank); });
  return ranks;
}

void TcpLink::dismiss(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < size() && rank != this->rank(), "dismiss: rank ", this->rank(), " got rank ", rank,
               ", wanted another of ", size());
  give_up(rank);
  const std::lock_guard lock(mutex_);
  if (notes_.contains(rank)) detach(rank);
}

// The higher rank dials first, so that usually one socket is made for a pair.
void TcpLink::connect(std::vector<tcp::Place> places, const std::vector<std::string>& interfaces, int first_new) {
  PYCOLL_CHECK(int(places.size()) == size(), "tcp: rank ", rank(), " got ", places.size(), " places, wanted ", size());
  std::vector<int> present;
  for (int peer = 0; peer < size(); ++peer) {  // The thread could not raise what is wrong with an address.
    const tcp::Place& place = places[size_t(peer)];
    PYCOLL_CHECK(!place.hosts.empty() || peer < first_new, "tcp: rank ", rank(), " got no address of host ", place.name,
                 ", wanted one");
    for (const auto* hosts : {&place.hosts, &place.rails})
      for (const std::string& host : *hosts) tcp::Address(host, place.port);
    if (!place.hosts.empty()) present.push_back(peer);
  }
  const std::lock_guard lock(mutex_);
  for (int peer = 0; first_new > 0 && peer < size(); ++peer)
    if (std::max(peer, rank()) >= first_new) detect(Detector::Excluded{peer, places[size_t(peer)].hosts.empty()});
  connections_.connect(std::move(places), interfaces);
  for (const int peer : liveness::new_neighbours(rank(), present, first_new))
    monitor({peer, true}, peer < rank() ? Dialer::self : Dialer::peer);
}

// A job can start without its sentinels, so they get only a moment.
std::vector<std::pair<int, std::string>> TcpLink::await_joined(double seconds) {
  const auto is_joining = [this](int rank) {
    return health_of(rank).state == liveness::PeerState::joining && !has_given_up(rank);
  };
  const auto lacks_sentinel = [this](int rank) {
    return health_of(rank).state == liveness::PeerState::alive && connections_.awaits_sentinel(rank);
  };
  std::unique_lock lock(mutex_);
  const auto await_none = [&](const auto& is_missing, double timeout) {
    ptrdiff_t before = 0;
    for (Deadline deadline = Deadline::after(timeout); !deadline.passed();) {
      const ptrdiff_t missing = std::ranges::count_if(detector_.neighbours(), is_missing);
      if (missing == 0) return;
      if (std::exchange(before, missing) != missing) deadline = Deadline::after(timeout);
      changed_.wait_for(lock, std::chrono::milliseconds(20));
      lock.unlock();
      poll_interrupt();
      lock.lock();
    }
  };
  await_none(is_joining, seconds);
  await_none(lacks_sentinel, std::min(seconds, timers::kFirstDial));
  std::vector<std::pair<int, std::string>> missing;
  for (const int rank : detector_.neighbours())
    if (is_joining(rank) && missing.size() < kMostNamed) missing.emplace_back(rank, connections_.trouble(rank));
  return missing;
}

void TcpLink::introduce(int rank, ProcessId process) {
  const std::lock_guard lock(mutex_);
  pids_.at(size_t(rank)) = process.pid;
  if (process.pid != 0) detect(Detector::Local{rank});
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
  for (const int rank : detector_.neighbours())
    if (!health_of(rank).is_final() && !has_given_up(rank)) longest = std::max(longest, connections_.round_trip(rank));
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
  for (int rank = 0; rank < size(); ++rank) {
    const bool is_gone = health_of(rank).is_final() || (detector_.has_proof_of_end(rank) && !notes_.contains(rank));
    all.push_back(is_gone ? "" : authenticator_.certificate(rank));
  }
  return all;
}

uint64_t TcpLink::certificate_changes() {
  const std::lock_guard lock(mutex_);
  return authenticator_.certificate_changes();
}

void TcpLink::pin(const std::map<int, tcp::PeerCertificate>& announced) {
  const std::lock_guard lock(mutex_);
  authenticator_.require_pins();
  for (const auto& [rank, certificate] : announced) authenticator_.pin(rank, certificate);
}

void TcpLink::send_message(int rank, const std::string& message) {
  const std::lock_guard lock(mutex_);
  tcp::NoteStream& notes = notes_.at(rank);
  for (size_t at = 0; at < message.size(); at += sizeof(tcp::Word::value)) {
    tcp::Word word{tcp::Word::Kind::message, uint32_t(message.size() - at)};
    std::memcpy(&word.value, message.data() + at, std::min<size_t>(word.number, sizeof word.value));
    notes.queue(word);
  }
  notes.write();
}

void TcpLink::hear_message(int rank, const tcp::Word& word) {
  if (!is_secure()) return;
  std::string& message = partial_messages_[rank];
  if (message.size() < kMostMessageBytes)
    message.append(reinterpret_cast<const char*>(&word.value), std::min<size_t>(word.number, sizeof word.value));
  if (word.number > sizeof word.value) return;
  messages_.emplace_back(rank, std::move(message));
  partial_messages_.erase(rank);
}

std::vector<std::pair<int, std::string>> TcpLink::take_messages(double seconds) {
  std::unique_lock lock(mutex_);
  if (seconds > 0)
    changed_.wait_for(lock, std::chrono::duration<double>(seconds), [this] { return !messages_.empty(); });
  return std::exchange(messages_, {});
}

void TcpLink::expel(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < size() && rank != this->rank(), "expel: rank ", this->rank(), " got rank ", rank,
               ", wanted another of ", size());
  const std::lock_guard lock(mutex_);
  if (notes_.contains(rank)) send(rank, tcp::Word{tcp::Word::Kind::goodbye, 0, true});
  connections_.drop(rank);
  detect(Detector::Removed{rank, liveness::PeerState::dead});
}

void TcpLink::renew() {
  const std::lock_guard lock(mutex_);
  connections_.renew();
  for (const auto& [rank, notes] : notes_) connections_.unpark(rank);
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
    for (const auto& [rank, notes] : notes_)
      if (const liveness::Health health = health_of(rank);
          is_reachable(health) && !health.is_silent() && !health.refused && !notes.flushed())
        return false;
    return true;
  };
  std::unique_lock lock(mutex_);
  for (const Deadline deadline = Deadline::after(timers::kFlush); !flushed() && !deadline.passed();)
    changed_.wait_for(lock, std::chrono::milliseconds(1));
}

void TcpLink::linger(bool interruptible) {
  const Deadline for_notes = Deadline::after(timers::kLingerNotes),
                 for_data = Deadline::after(std::max(timeouts().failure, timers::kLingerData));
  const auto is_done = [&](int rank) {
    const liveness::Health health = health_of(rank);
    if (!is_reachable(health) || has_given_up(rank) || health.silence >= timeouts().failure) return true;
    // A rank that is no neighbour may have finished unnoticed.
    const bool wants_notes =
        !for_notes.passed() && (!health.refused || (health.reached && detector_.is_neighbour(rank)));
    return (!wants_notes || is_flushed(rank)) && connections_.has_delivered(rank);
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
        log_warning(concat("rank ", this->rank(), " delays its exit because rank ", rank,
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
  contact(rank);
  if (const double parked = connections_.parked_at(rank); parked && life_of(rank) == Life::alive) {
    if (Deadline::now() - parked < timers::kLeastParked) return Life::alive;
    connections_.unpark(rank);
  }
  detect(Detector::Awaited{rank});
  if (life_of(rank) == Life::alive && take_turn_to_ask(rank)) send(rank, question);
  return life_of(rank);
}

bool TcpLink::may_deliver(int rank) {
  const std::lock_guard lock(mutex_);
  return health_of(rank).state != liveness::PeerState::unreachable || connections_.has_data_socket(rank);
}

std::string TcpLink::trouble(int rank) {
  const std::lock_guard lock(mutex_);
  return notes_.contains(rank) ? connections_.trouble(rank) : "";
}

}  // namespace pycoll

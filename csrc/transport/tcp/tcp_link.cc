#include "transport/tcp/tcp_link.h"

#include <poll.h>

#include <algorithm>
#include <cerrno>
#include <deque>
#include <system_error>

#include "core/interrupt.h"
#include "pattern/dissemination.h"

namespace pycoll {
namespace {

constexpr double kAsk = 0.5;        // seconds between two questions
constexpr double kLastWords = 0.5;  // that notes get to arrive at the end
constexpr double kProof = 0.1;      // that a machine gets to say that a process has ended, beside a few round trips
constexpr double kFewTrips = 4;
constexpr size_t kKeptPorts = 64;
constexpr int kPortAttempts = 32;

// A rank that was silent may come back long after the others have gone over to another link. Were this one's ports
// closed, it would take all for dead, and go on alone beside them.
void keep_open(std::vector<tcp::Socket> listeners) {
  static std::mutex mutex;
  static auto& kept = *new std::deque<std::vector<tcp::Socket>>;  // links may end while the process does
  const std::lock_guard lock(mutex);
  kept.push_back(std::move(listeners));
  if (kept.size() > kKeptPorts) kept.pop_front();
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

// The route may have given a rank's call a source address at which that rank does not listen.
tcp::Address way_back(const tcp::Address& source, const tcp::Place& place) {
  const bool unbound = std::ranges::find(place.unbound, source.host()) != place.unbound.end();
  return {unbound ? place.hosts.front() : source.host(), place.port};
}

}  // namespace

TcpLink::TcpLink(const tcp::Key& key, int rank, int size, double silence, const std::vector<std::string>& hosts)
    : Link(silence),
      rank_(rank),
      listeners_(listen_at_one_port(hosts, rank)),
      port_(listeners_.front().own_address().port()),
      datagrams_(hosts, port_),
      authenticator_(key, rank, size),
      others_(size_t(size)) {
  // Few watch each other, and no set of ranks is watched by its own members only.
  const pattern::Dissemination graph{rank, size};
  for (int round = 0; round < graph.rounds(); ++round)
    for (const int other : {graph.above(round), graph.below(round)}) others_[size_t(other)].watched = true;
  for (size_t i = 0; i < listeners_.size(); ++i) watch(listeners_[i].fd(), kListener + i);
  watch(stop_.fd(), kStop);
  for (size_t i = 0; i < datagrams_.sockets().size(); ++i) watch(datagrams_.sockets()[i].fd(), kDatagrams + i);
  try {
    thread_ = std::thread([this] { run(); });
  } catch (const std::system_error& refused) {
    throw TransportError(concat("tcp: rank ", rank, " could not start the thread that hears others: ", refused.what()));
  }
}

TcpLink::~TcpLink() {
  flush();
  stopping_ = true;
  stop_.notify();
  thread_.join();
  const auto may_come_back = [](const Other& other) { return other.gone && !other.ended.value_or(!other.silent); };
  if (std::any_of(others_.begin(), others_.end(), may_come_back)) keep_open(std::move(listeners_));
}

void TcpLink::watch(int fd, uint64_t name) {
  epoll_.add(fd, EPOLLIN | EPOLLRDHUP, name);
}

// ---- At the start

// Each calls those before it, and is called by those behind it.
void TcpLink::connect(const std::vector<tcp::Place>& places, Deadline deadline, std::vector<std::string> interfaces) {
  interfaces_ = std::move(interfaces);
  std::vector<tcp::Callee> callees;
  for (int other = 0; other < rank_; ++other) callees.push_back({other, places[size_t(other)]});
  tcp::dial(
      callees, authenticator_,
      [this](int other, tcp::Socket socket, const tcp::Address& address) {
        const std::lock_guard lock(mutex_);
        others_[size_t(other)].address = address;
        const int fd = socket.fd();
        others_[size_t(other)].notes = tcp::NoteStream(std::move(socket));
        others_[size_t(other)].notes.send({tcp::Word::Kind::heartbeat, 0});  // which says that this is the connection
        others_[size_t(other)].heartbeat = tcp::Heartbeat(Deadline::now());
        watch(fd, uint64_t(other));
      },
      deadline);
  std::unique_lock lock(mutex_);
  others_[size_t(rank_)].address.emplace("127.0.0.1", port_);
  for (int other = rank_ + 1; other < size(); ++other) {
    Other& peer = others_[size_t(other)];
    while (!peer.address && !deadline.passed()) {
      joined_.wait_for(lock, std::chrono::milliseconds(20));
      lock.unlock();
      poll_interrupt();
      lock.lock();
    }
    PYCOLL_CHECK_AS(TransportError, peer.address, "init: rank ", rank_, " was not called by rank ", other, " on host ",
                    places[size_t(other)].name, ": it did not come, or cannot reach port ", port_, " here");
    peer.address = way_back(*peer.address, places[size_t(other)]);
  }
  for (int other = 0; other < size(); ++other) {
    others_[size_t(other)].rails = places[size_t(other)].rails;
    others_[size_t(other)].listens = true;
  }
}

// Pairs the interfaces of both sides in the order in which they were named.
std::vector<TcpLink::Route> TcpLink::routes_to(int rank) const {
  const Other& other = others_[size_t(rank)];
  std::vector<Route> routes;
  for (size_t i = 0; i < std::max({size_t(1), interfaces_.size(), other.rails.size()}); ++i)
    routes.push_back({other.rails.empty() ? *other.address
                                          : tcp::Address(other.rails[i % other.rails.size()], other.address->port()),
                      interfaces_.empty() ? "" : interfaces_[i % interfaces_.size()]});
  return routes;
}

void TcpLink::introduce(int rank, ProcessId process) {
  const std::lock_guard lock(mutex_);
  others_[size_t(rank)].here = process.pid != 0;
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
  for (const Other& other : others_)
    if (other.notes) longest = std::max(longest, other.notes.socket().round_trip());
  return longest;
}

std::shared_ptr<tcp::Visits> TcpLink::visits(uint32_t inbox) {
  const std::lock_guard lock(mutex_);
  return visits_.at(inbox);
}

void TcpLink::drop(uint32_t inbox) {
  const std::lock_guard lock(mutex_);
  visits_.erase(inbox);
}

// ---- For the groups

void TcpLink::tell(int rank, const Note& note) {
  const std::lock_guard lock(mutex_);
  others_[size_t(rank)].tell(note);
}

void TcpLink::flush() {
  for (const Deadline deadline = Deadline::after(kLastWords); !deadline.passed(); rest(0.001)) {
    const std::lock_guard lock(mutex_);
    const auto flushed = [](Other& other) {
      other.notes.write();
      return other.gone || other.notes.flushed();
    };
    if (std::all_of(others_.begin(), others_.end(), flushed)) return;
  }
}

Link::Life TcpLink::look_at(int rank, const Note& question) {
  const std::lock_guard lock(mutex_);
  Other& other = others_[size_t(rank)];
  if (other.gone) return other.silent ? Life::silent : Life::gone;
  if (const double time = Deadline::now(); time - other.asked > kAsk) {
    other.asked = time;
    other.notes.send({tcp::Word::Kind::note, 0}, &question);
  }
  return Life::alive;
}

// A machine that is up refuses connections to a port at which nobody listens. Whoever is about to end may still listen.
bool TcpLink::has_ended(int rank) {
  std::unique_lock lock(mutex_);
  Other& other = others_[size_t(rank)];
  if (other.ended || !other.gone || !other.address) return other.ended.value_or(false);
  const tcp::Address address = *other.address;
  lock.unlock();
  bool ended = false;
  for (const Deadline moment = Deadline::after(kProof + kFewTrips * round_trip()); !ended && !moment.passed();) {
    try {
      const tcp::Socket socket = tcp::Socket::connect(address);
      pollfd entry{socket.fd(), POLLOUT, 0};
      ::poll(&entry, 1, int(1000 * moment.left()) + 1);
      ended = socket.error() == ECONNREFUSED;
    } catch (const tcp::Socket::Broken& broken) {
      ended = broken.error == ECONNREFUSED;
    }
    if (!ended) rest(0.001);
  }
  lock.lock();
  other.ended = ended;
  return ended;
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

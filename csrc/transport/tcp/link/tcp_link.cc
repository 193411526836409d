#include "transport/tcp/link/tcp_link.h"

#include <algorithm>
#include <cmath>
#include <deque>
#include <system_error>

#include "core/interrupt.h"
#include "core/log.h"

namespace pycoll {
namespace {

namespace timers = liveness::timers;

constexpr size_t kKeptLinks = 8, kKeptPorts = 64;
constexpr double kUnexplained = 2;  // seconds that the end of a link may take before the log says why

// The links and ports kept for ranks that were given up. It is never destroyed, since links may end during exit.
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

}  // namespace

TcpLink::TcpLink(const tcp::Key& key, int rank, int size, liveness::Timeouts timeouts,
                 const std::vector<std::string>& hosts, std::shared_ptr<const tcp::TlsContext> tls)
    : Link(rank, size, timeouts),
      authenticator_(key, rank, size, std::move(tls)),
      connections_(*this, authenticator_, epoll_),
      pids_(size_t(size)),
      acceptor_(hosts, rank, {*this, mutex_, epoll_, authenticator_, connections_}),
      datagrams_(hosts, port()) {
  watch(connections_.signal().fd(), kWake);
  for (size_t i = 0; i < datagrams_.sockets().size(); ++i) watch(datagrams_.sockets()[i].fd(), kDatagrams + i);
  try {
    thread_ = std::thread([this] { run(); });
  } catch (const std::system_error& refused) {
    throw TransportError(
        concat("tcp: rank ", rank, " could not start the thread of the failure detector: ", refused.what()));
  }
}

// The ports close first, so that a peer which sees a socket end and redials is refused.
TcpLink::~TcpLink() {
  stopping_ = true;
  connections_.signal().notify();
  thread_.join();
  acceptor_.close_listeners();
  for (const auto& [rank, notes] : notes_) say_goodbye(rank);
}

// A silent rank may return long after the others have moved to another link, and is then told so. Older links keep at
// least their ports open, or it would take all for dead and continue alone beside them.
void TcpLink::retire(std::unique_ptr<TcpLink> link) {
  link->linger(false);
  Retired& all = retired();
  const std::lock_guard retiring(all.mutex);
  for (auto& each : all.links)
    if (each->in_fork()) (void)each.release();
  std::erase_if(all.links, [](const auto& each) { return !each || !each->roster_.has_strays(); });
  if (!link->roster_.has_strays()) return;
  {
    const std::lock_guard lock(link->mutex_);
    for (int rank = 0; rank < link->size(); ++rank)
      if (rank != link->rank() && !link->has_given_up(rank)) link->roster_.detach(rank);
  }
  all.links.push_back(std::move(link));
  if (all.links.size() <= kKeptLinks) return;
  all.ports.push_back(all.links.front()->acceptor_.share_listeners());
  all.links.pop_front();
  if (all.ports.size() > kKeptPorts) all.ports.pop_front();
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
  notes.connection().report_to(samples_[rank]);
  for (uint32_t i = 0; is_secure() && i < tcp::Authenticator::kKeyWords; ++i)
    notes.queue({tcp::ControlMessage::Kind::key, 0, authenticator_.key_word(rank, i)});
  if (is_over) connections_.orphan(rank);
  detect(Detector::Contacted{rank});
  return notes;
}

void TcpLink::introduce(int rank, ProcessId process) {
  const std::lock_guard lock(mutex_);
  if (process.pid == 0 || std::exchange(pids_.at(size_t(rank)), process.pid) != 0) return;
  connections_.count_local_rank();
  detect(Detector::Local{rank});
}

uint32_t TcpLink::new_inbox() {
  const uint32_t inbox = Link::new_inbox();
  const std::lock_guard lock(mutex_);
  visits_[inbox] = std::make_shared<tcp::AcceptQueue>();
  return inbox;
}

double TcpLink::round_trip() {
  const std::lock_guard lock(mutex_);
  double longest = 0;
  for (const int rank : detector_.neighbours())
    if (!health_of(rank).is_final() && !has_given_up(rank)) longest = std::max(longest, connections_.round_trip(rank));
  return longest;
}

double TcpLink::round_trip_to(int rank) {
  const std::lock_guard lock(mutex_);
  const bool is_known = notes_.contains(rank) && detector_.is_neighbour(rank) && connections_.is_direct(rank);
  return is_known ? connections_.round_trip(rank) : 0;
}

void TcpLink::ping() {
  const std::lock_guard lock(mutex_);
  for (const int rank : detector_.neighbours())
    if (is_reachable(health_of(rank)) && !has_given_up(rank))
      notes_.at(rank).send({tcp::ControlMessage::Kind::heartbeat, 0, 1});
}

uint64_t TcpLink::carried() {
  const std::lock_guard lock(mutex_);
  return connections_.carried();
}

// ---- For the groups

std::shared_ptr<tcp::AcceptQueue> TcpLink::visits(uint32_t inbox) {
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
  tcp::SharedConnection connection = connections_.open(rank, description);
  connection->report_to(samples_[rank]);
  return connection;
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
    if (!health.reached && !connections_.routes(rank).has_place()) return true;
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
  lingers_ = !for_notes.passed();  // After one timeout, later calls do not wait again.
  lock.unlock();
  flush();
}

Link::ProcessLiveness TcpLink::look_at(int rank, const Note& question) {
  const std::lock_guard lock(mutex_);
  contact(rank);
  if (const double parked = connections_.parked_at(rank); parked && life_of(rank) == ProcessLiveness::alive) {
    if (Deadline::now() - parked < timers::kLeastParked) return ProcessLiveness::alive;
    connections_.unpark(rank);
  }
  detect(Detector::Awaited{rank});
  if (life_of(rank) == ProcessLiveness::alive && take_turn_to_ask(rank)) send(rank, question);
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

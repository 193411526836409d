// How ranks enter a link, at its start or later, and how former members are let go.
#include <algorithm>

#include "core/interrupt.h"
#include "liveness/overlay.h"
#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

constexpr size_t kMostNamed = 4;  // ranks that cannot be reached
constexpr size_t kKeptAdmissions = 8;

}  // namespace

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
  // A newcomer that has connected may be waiting for this rank, and an outage would swallow the goodbye.
  if (notes_.contains(rank) && !health_of(rank).reached) detach(rank);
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
  await_none(lacks_sentinel, std::min(seconds, liveness::timers::kFirstDial));
  std::vector<std::pair<int, std::string>> missing;
  for (const int rank : detector_.neighbours())
    if (is_joining(rank) && missing.size() < kMostNamed) missing.emplace_back(rank, connections_.trouble(rank));
  return missing;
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

}  // namespace pycoll

#include "transport/tcp/link/roster.h"

#include <algorithm>

#include "core/interrupt.h"
#include "core/log.h"
#include "liveness/overlay.h"
#include "transport/tcp/link/tcp_link.h"

namespace pycoll::tcp {
namespace {

constexpr size_t kMostNamed = 4;  // unreachable ranks that an error names
constexpr size_t kKeptAdmissions = 8;

}  // namespace

void Roster::grow(int size) {
  const std::lock_guard lock(link_.mutex_);
  if (size <= link_.size_) return;
  limit_strays();
  link_.authenticator_.grow(size);
  link_.detector_.grow(size);
  link_.pids_.resize(size_t(size));
  // New ranks count only once they have an address, since their join may fail before.
  for (int peer = link_.size_.exchange(size); peer < size; ++peer) link_.detect(liveness::Detector::Excluded{peer});
}

bool Roster::remains(int rank) const {
  return !link_.has_given_up(rank) && !link_.detector_.has_proof_of_end(rank) && !link_.health_of(rank).has_ended();
}

// Nobody reports the end of a rank to the ranks of its own host, so the process table is read here.
bool Roster::is_covered_by(const std::set<int>& ranks) {
  const std::lock_guard lock(link_.mutex_);
  for (int peer = 0; peer < link_.size(); ++peer) {
    if (ranks.contains(peer) || !remains(peer)) continue;
    if (link_.pids_[size_t(peer)]) link_.carry_out({liveness::Detector::Action::Kind::check_process, peer});
    if (remains(peer)) return false;
  }
  return true;
}

std::vector<int> Roster::neighbours() {
  const std::lock_guard lock(link_.mutex_);
  std::vector<int> ranks = link_.detector_.neighbours();
  std::erase_if(ranks, [this](int rank) { return !remains(rank); });
  return ranks;
}

void Roster::dismiss(int rank) {
  PYCOLL_CHECK(rank >= 0 && rank < link_.size() && rank != link_.rank(), "dismiss: rank ", link_.rank(), " got rank ",
               rank, ", wanted another of ", link_.size());
  link_.give_up(rank);
  const std::lock_guard lock(link_.mutex_);
  // A joining rank that has connected may be waiting for this rank, and an outage would swallow the goodbye.
  if (link_.notes_.contains(rank) && !link_.health_of(rank).reached) detach(rank);
}

// The higher rank dials first, so that usually one socket is made for a pair.
void Roster::connect(std::vector<Place> places, const std::vector<std::string>& interfaces, int first_new) {
  PYCOLL_CHECK(int(places.size()) == link_.size(), "tcp: rank ", link_.rank(), " got ", places.size(),
               " places, wanted ", link_.size());
  std::vector<int> present;
  for (int peer = 0; peer < link_.size(); ++peer) {  // The link's thread could not raise an invalid address.
    const Place& place = places[size_t(peer)];
    PYCOLL_CHECK(!place.hosts.empty() || peer < first_new, "tcp: rank ", link_.rank(), " got no address of host ",
                 place.name, ", wanted one");
    for (const auto* hosts : {&place.hosts, &place.rails})
      for (const std::string& host : *hosts) Address(host, place.port);
    if (!place.hosts.empty()) present.push_back(peer);
  }
  const std::lock_guard lock(link_.mutex_);
  for (int peer = 0; first_new > 0 && peer < link_.size(); ++peer)
    if (std::max(peer, link_.rank()) >= first_new)
      link_.detect(liveness::Detector::Excluded{peer, places[size_t(peer)].hosts.empty()});
  link_.connections_.connect(std::move(places), interfaces);
  for (const int peer : liveness::new_neighbours(link_.rank(), present, first_new))
    link_.monitor({peer, true}, peer < link_.rank() ? Connections::Dialer::self : Connections::Dialer::peer);
}

// A job can start without its sentinels, so they get only a moment.
std::vector<std::pair<int, std::string>> Roster::await_joined(double seconds) {
  const auto is_joining = [this](int rank) {
    return link_.health_of(rank).state == liveness::PeerState::joining && !link_.has_given_up(rank);
  };
  const auto lacks_sentinel = [this](int rank) {
    return link_.health_of(rank).state == liveness::PeerState::alive && link_.connections_.awaits_sentinel(rank);
  };
  std::unique_lock lock(link_.mutex_);
  const auto await_none = [&](const auto& is_missing, double timeout) {
    ptrdiff_t before = 0;
    for (Deadline deadline = Deadline::after(timeout); !deadline.passed();) {
      const ptrdiff_t missing = std::ranges::count_if(link_.detector_.neighbours(), is_missing);
      if (missing == 0) return;
      if (std::exchange(before, missing) != missing) deadline = Deadline::after(timeout);
      link_.changed_.wait_for(lock, std::chrono::milliseconds(20));
      lock.unlock();
      poll_interrupt();
      lock.lock();
    }
  };
  await_none(is_joining, seconds);
  await_none(lacks_sentinel, std::min(seconds, liveness::timers::kFirstDial));
  std::vector<std::pair<int, std::string>> missing;
  for (const int rank : link_.detector_.neighbours())
    if (is_joining(rank) && missing.size() < kMostNamed) missing.emplace_back(rank, link_.connections_.trouble(rank));
  if (const std::string detour = link_.connections_.detour(); !detour.empty() && !std::exchange(has_warned_, true)) {
    lock.unlock();
    log_warning(concat("init: ", detour, "; PYCOLL_INTERFACE chooses the network for data"));
  }
  return missing;
}

void Roster::detach(int rank) {
  if (link_.notes_.contains(rank)) link_.say_goodbye(rank);
  link_.connections_.drop(rank);
  link_.detect(liveness::Detector::Removed{rank, liveness::PeerState::detached});
}

// A rank that was given up is still dialed, so that it learns of its exclusion. That ends after some admissions, unless
// another group uses the rank. It then finds the port open and gets no answer, so it cannot count this rank as dead.
void Roster::limit_strays() {
  std::vector<int> fresh;
  for (const auto& [rank, notes] : link_.notes_)
    if (link_.has_given_up(rank) && !link_.health_of(rank).is_final()) fresh.push_back(rank);
  for (std::vector<int>& earlier : strays_) std::erase_if(earlier, [&](int rank) { return !std::erase(fresh, rank); });
  strays_.push_back(std::move(fresh));
  std::erase(strays_, std::vector<int>());
  if (strays_.size() <= kKeptAdmissions) return;
  for (const int rank : strays_.front())
    if (link_.health_of(rank).is_silent() || !link_.connections_.has_data_socket(rank)) detach(rank);
  strays_.pop_front();
}

bool Roster::has_strays() {
  const std::lock_guard lock(link_.mutex_);
  for (const auto& [rank, notes] : link_.notes_)
    if (const liveness::Health health = link_.health_of(rank);
        link_.has_given_up(rank) && !health.has_ended() && (health.is_final() || !notes.flushed()))
      return true;
  return false;
}

}  // namespace pycoll::tcp

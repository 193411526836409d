#include "liveness/detector.h"

#include <algorithm>
#include <cmath>

#include "liveness/majority.h"

namespace pycoll::liveness {

Detector::Detector(int rank, int size, Timeouts timeouts)
    : rank_(rank),
      timeouts_(timeouts),
      idle_interval_(std::min(timers::kHeartbeat, timeouts.failure / timers::kAttempts)),
      busy_interval_(std::min(idle_interval_, timeouts.suspicion / 2)),
      retry_interval_(std::min(busy_interval_, timeouts.suspicion / timers::kAttempts)),
      peers_(size_t(size)) {}

// ---- Which peers are tracked

void Detector::handle(const Local& event, double now) {
  at(event.rank).is_local = true;
  at(event.rank).unanswered_since = kNever;
  update(event.rank, now);
}

void Detector::handle(const Contacted& event, double now) {
  contact(event.rank, now);
}

void Detector::handle(const Monitored& event, double now) {
  Peer& peer = contact(event.rank, now);
  if (std::exchange(peer.is_neighbour, true)) return;
  neighbours_.push_back(event.rank);
  if (event.is_starting && !peer.health.reached) enter(event.rank, PeerState::joining, now);
  if (!ended_.empty()) schedule(gossip_due_, now);
  update(event.rank, now);
}

void Detector::handle(const Excluded& event, double now) {
  if (std::exchange(at(event.rank).is_excluded, event.is_excluded) != event.is_excluded)
    schedule(repair_due_, now + timers::kHeartbeat);
}

Detector::Peer& Detector::contact(int rank, double now) {
  Peer& peer = at(rank);
  if (peer.health.state != PeerState::unmet) return peer;
  met_.push_back(rank);
  peer.disconnected = now;
  enter(rank, PeerState::reconnecting, now);
  update(rank, now);
  return peer;
}

// ---- Heartbeats. Only a reply, or data that move, show that both directions work, so both ends notice a one-way cut.

void Detector::handle(const Awaited& event, double now) {
  if (now - contact(event.rank, now).replied >= busy_interval_) handle(Asked{event.rank}, now);
}

void Detector::handle(const Asked& event, double now) {
  if (contact(event.rank, now).unanswered_since != kNever) return;
  ping(event.rank, now);
  update(event.rank, now);
}

void Detector::handle(const Ping& event, double now) {
  Peer& peer = contact(event.rank, now);
  if (peer.health.is_final()) return;
  if (event.via == Via::udp || peer.control != SocketStatus::parked)
    actions_.push_back({Action::Kind::reply, event.rank, event.via});
  // A first ping shows that the last reply has arrived, so one exchange serves both ends.
  if (event.waited == 0 && event.rank > rank_ && event.via == Via::tcp)
    peer.next_heartbeat = now + timers::kPassiveFactor * idle_interval_;
  // An outage is probably over, and both ends should learn that together.
  if (peer.health.is_silent() && now - peer.pinged >= retry_interval_) ping(event.rank, now);
  update(event.rank, now);
}

void Detector::handle(const Reply& event, double now) {
  Peer& peer = at(event.rank);
  if (peer.unanswered_since == kNever) return;
  const double longest_without_tcp =
      event.is_handshake_slow ? timers::kWhileShakingHands * timers::handshake_factor(size()) : timers::kUdpAlone;
  if (event.via != Via::tcp && peer.control != SocketStatus::open && now - peer.disconnected > longest_without_tcp)
    return;
  const double reply_time = now - std::exchange(peer.unanswered_since, kNever);
  peer.slowest_reply = std::max(std::min({reply_time, timeouts_.suspicion, timers::kSlowestReply}),
                                peer.slowest_reply * timers::kSlowReplyDecay);
  peer.replied = now;
  // Heartbeats are aligned to the interval, so that one wakeup serves all neighbours.
  peer.next_heartbeat = std::max(peer.next_heartbeat, (std::floor(now / idle_interval_) + 1) * idle_interval_);
  update(event.rank, now);
}

void Detector::handle(const Sampled& event, double now) {
  Peer& peer = at(event.rank);
  if (event.delay >= peer.longest_delay || now >= peer.delayed + timers::kQueueMemory)
    peer.longest_delay = event.delay, peer.delayed = now;
  if (event.moved > peer.unanswered_since) peer.moved = event.moved;
  if (peer.unanswered_since != kNever) update(event.rank, now);
}

// TCP comes first, which also finds a flow that a NAT has forgotten. Retries add UDP, where no lost packet delays the
// next. A suspected peer has pings waiting in its stream, and gets more only to expose a half-open socket.
// Under TLS, datagrams need a key from the first connection, so a peer that is slow to connect is asked by relay too.
void Detector::ping(int rank, double now) {
  Peer& peer = at(rank);
  if (peer.is_local || peer.health.is_final() || peer.health.state == PeerState::joining ||
      peer.control == SocketStatus::parked)
    return;
  peer.unanswered_since = std::min(peer.unanswered_since, now);
  peer.pinged = now;
  const double waited = now - peer.unanswered_since;
  if (!peer.health.is_silent() ||
      (peer.control == SocketStatus::open && now - peer.pinged_by_tcp >= timers::kHeartbeat)) {
    peer.pinged_by_tcp = now;
    actions_.push_back({Action::Kind::ping, rank, Via::tcp, waited});
  }
  if (waited > 0 || (peer.health.reached && peer.control != SocketStatus::open))
    actions_.push_back({Action::Kind::ping, rank, Via::udp, waited});
  if (peer.control != SocketStatus::open && waited >= busy_interval_ &&
      (peer.pinged_by_relay < peer.unanswered_since || now - peer.pinged_by_relay >= idle_interval_)) {
    peer.pinged_by_relay = now;
    actions_.push_back({Action::Kind::ping, rank, Via::relay, waited});
  }
}

double Detector::next_ping(const Peer& peer) const {
  if (peer.is_local || peer.control == SocketStatus::parked) return kNever;
  if (peer.unanswered_since == kNever) return peer.is_neighbour ? peer.next_heartbeat : kNever;
  const double waited = peer.pinged - peer.unanswered_since;
  // A ping that waits in a queue is not lost, and further ones only lengthen the queue.
  const double retry =
      std::max(retry_interval_, (queued_until(peer) - peer.unanswered_since) / timers::kQueuedAttempts);
  if (waited <= 0) return peer.pinged + retry + peer.round_trip;
  if (waited > timers::kLongOutage) return peer.pinged + timers::kHeartbeat;
  return peer.pinged + (peer.health.is_silent() ? busy_interval_ : retry);
}

// ---- What the kernel's answers mean

void Detector::handle(const SocketChanged& event, double now) {
  const int rank = event.id.rank;
  Peer& peer = contact(rank, now);
  const SocketStatus before = std::exchange(event.id.is_control() ? peer.control : peer.sentinel, event.status);
  if (before == event.status) return;
  if (event.round_trip > 0) peer.round_trip = event.round_trip;
  if (event.id.is_control()) {
    if (before == SocketStatus::open || before == SocketStatus::parked) peer.disconnected = now;
    if (event.status == SocketStatus::parked) peer.unanswered_since = kNever;
    if (event.status == SocketStatus::open) peer.health.refused = false;
    if (event.status != SocketStatus::none && !std::exchange(peer.health.reached, true)) {
      peer.next_heartbeat = now + idle_interval_;
      if (peer.health.state == PeerState::joining) enter(rank, PeerState::alive, now);
    }
  }
  if (event.status >= SocketStatus::reset) ping(rank, now);
  update(rank, now);
}

// A firewall sends resets and refusals, and a proxy sends FINs too. Only the peer's own kernel closes a direct
// connection in order, and the refusal then shows that the listening socket has gone with it.
void Detector::handle(const DialFailed& event, double now) {
  Peer& peer = at(event.rank);
  if (peer.health.is_final() || peer.control == SocketStatus::open) return;
  const bool refused = event.error == DialError::refused;
  peer.health.refused = refused || event.error == DialError::dropped || event.error == DialError::stranger;
  if (peer.is_local) actions_.push_back({Action::Kind::check_process, event.rank});
  if (refused && event.at_own_address && peer.has(SocketStatus::closed)) {
    // The peer may have finished the job without this rank, which must not continue alone then.
    // It may have seen less of the queues than this rank, so they excuse nothing here.
    if ((peer.health.is_silent() || now >= overdue_at(peer)) &&
        std::min(now, peer.due) - peer.unanswered_since >= std::min(timers::kMayBeExcluded, timeouts_.failure))
      return enter(event.rank, PeerState::detached, now);
    note_proof(event.rank, now);
  }
  update(event.rank, now);
}

void Detector::handle(const EndReported& event, double now) {
  if (event.rank == rank_ || at(event.rank).has_proof) return;
  note_proof(event.rank, now);
  if (at(event.rank).control == SocketStatus::open) ping(event.rank, now);  // Its host will answer with a reset.
  update(event.rank, now);
}

void Detector::handle(const Goodbye& event, double now) {
  handle(Removed{event.rank, event.went_on ? PeerState::detached : PeerState::left}, now);
  if (!event.went_on) note_proof(event.rank, now);
}

void Detector::handle(const Removed& event, double now) {
  contact(event.rank, now);
  enter(event.rank, event.state, now);
}

// ---- Transitions

void Detector::handle(Tick, double now) {
  if (now < deadline_) return;
  if (now >= gossip_due_) gossip(now);
  if (now >= repair_due_) repair_overlay();
  deadline_ = std::min(gossip_due_, repair_due_);
  for (const int rank : met_) {
    Peer& peer = at(rank);
    if (now >= peer.due) {
      update(rank, now);
      if (now >= next_ping(peer)) ping(rank, now);
      update(rank, now);
    }
    deadline_ = std::min(deadline_, peer.due);
  }
}

void Detector::update(int rank, double now) {
  Peer& peer = at(rank);
  if (peer.health.state <= PeerState::joining || peer.health.is_final()) return;
  // While this process was not running, it could not hear a reply either.
  if (const double late = now - peer.due - timers::kJitter; late > 0 && peer.unanswered_since != kNever)
    peer.unanswered_since = std::min(now, peer.unanswered_since + late);
  enter(rank, judge(peer, now), now);
  if (peer.health.is_final()) return;
  peer.due = kNever;
  schedule(peer.due, std::max(now, next_ping(peer)));
  for (const double time : {suspected_at(peer), unreachable_at(peer)})
    if (time > now) schedule(peer.due, time);
}

PeerState Detector::judge(const Peer& peer, double now) const {
  const bool is_silent = now >= suspected_at(peer);
  // As long as its control connection works, the peer's last notes may still arrive.
  if (peer.has_proof && (peer.control != SocketStatus::open || is_silent)) return PeerState::dead;
  if (now >= unreachable_at(peer)) return PeerState::unreachable;
  if (is_silent) return PeerState::suspected;
  const bool is_connected = peer.control == SocketStatus::open || peer.control == SocketStatus::parked;
  return is_connected ? PeerState::alive : PeerState::reconnecting;
}

double Detector::reply_timeout(const Peer& peer) const {
  return std::max(timeouts_.suspicion + timers::kLossyRoundTrips * peer.round_trip,
                  timers::kSlowReplyFactor * peer.slowest_reply);
}

// Data that move during an ordinary round trip may be the last of a stopped peer's, and change nothing.
double Detector::silent_since(const Peer& peer) const {
  return std::max(peer.unanswered_since, peer.moved - reply_timeout(peer));
}

// The host of a stopped peer goes on acknowledging, so the delay counts from the unanswered ping.
double Detector::queued_until(const Peer& peer) const {
  const bool is_recent = peer.unanswered_since < peer.delayed + timers::kQueueMemory;
  return peer.unanswered_since + (is_recent ? timers::kQueueGrowth * peer.longest_delay : 0);
}

double Detector::suspected_at(const Peer& peer) const {
  return std::max({overdue_at(peer), queued_until(peer), peer.moved + timers::kSample + reply_timeout(peer)});
}

double Detector::unreachable_at(const Peer& peer) const {
  const bool is_direct = peer.has(SocketStatus::closed);
  if (peer.control == SocketStatus::open || !(is_direct || peer.has(SocketStatus::proxy_closed))) return kNever;
  return std::max(peer.unanswered_since, peer.disconnected) + timers::kRoundTrips * peer.round_trip +
         (is_direct || peer.health.refused ? timers::kAfterClose : timers::kAfterProxyClose);
}

void Detector::enter(int rank, PeerState state, double now) {
  Health& health = at(rank).health;
  if (health.is_final() || health.state == state) return;
  const bool was_troubled = health.state >= PeerState::suspected, is_troubled = state >= PeerState::suspected;
  health.state = state;
  health.lost_as = !health.is_lost() ? 0 : health.lost_as ? health.lost_as : ++lost_;
  troubled_ += is_troubled - was_troubled;
  if (was_troubled || is_troubled) actions_.push_back({Action::Kind::changed, rank});
  if (!health.is_final()) return;
  at(rank).due = kNever;
  schedule(repair_due_, now + timers::kHeartbeat);
}

void Detector::schedule(double& timer, double time) {
  timer = std::min(timer, time);
  deadline_ = std::min(deadline_, time);
}

// ---- Gossip. A rank without a connection to the dead one could not tell it from one behind a firewall.

void Detector::note_proof(int rank, double now) {
  if (std::exchange(at(rank).has_proof, true)) return;
  ended_.push_back(rank);
  schedule(gossip_due_, std::max(now, gossiped_ + gossip_backoff_));
}

// An excluded rank is not told: the others have continued without it, and it must not follow them alone.
void Detector::gossip(double now) {
  const bool was_quiet = now - gossiped_ > timers::kHeartbeat + gossip_backoff_;
  gossip_backoff_ = was_quiet ? timers::kFirstGossip : std::min(2 * gossip_backoff_, timers::kHeartbeat);
  gossiped_ = now;
  gossip_due_ = kNever;
  for (const int rank : neighbours_) {
    Peer& peer = at(rank);
    if (peer.health.is_final() || peer.has_proof || peer.is_excluded) continue;
    Action report{Action::Kind::report_ends, rank};
    for (; peer.reported_ends < ended_.size(); ++peer.reported_ends)
      if (!(peer.is_local && at(ended_[peer.reported_ends]).is_local))
        report.ended.push_back(ended_[peer.reported_ends]);
    if (!report.ended.empty()) actions_.push_back(std::move(report));
  }
}

// The nearest remaining rank on each side becomes a neighbour, so that the overlay stays connected.
void Detector::repair_overlay() {
  repair_due_ = kNever;
  for (const int step : {1, -1})
    for (int rank = rank_ + step; rank >= 0 && rank < size(); rank += step) {
      const Peer& peer = at(rank);
      if (peer.health.is_final() || peer.has_proof || peer.is_excluded) continue;
      if (!peer.is_neighbour) actions_.push_back({Action::Kind::monitor, rank});
      break;
    }
}

// ---- Queries

Health Detector::health(int rank, double now) const {
  const Peer& peer = at(rank);
  Health health = peer.health;
  if (health.is_silent()) health.silence = std::min(now, peer.due) - silent_since(peer);
  health.delay = now < peer.delayed + timers::kQueueMemory ? peer.longest_delay : 0;
  return health;
}

bool Detector::hears_majority_beyond(int ranks) const {
  Votes votes;
  int members = 0;
  for (int rank = 0; rank < size(); ++rank) {
    const Peer& peer = at(rank);
    if (peer.health.is_final() || peer.has_proof || peer.is_excluded) continue;
    ++members;
    if (rank == rank_ || peer.is_neighbour) votes.count(1, !peer.health.is_silent());
  }
  return members > ranks && !neighbours_.empty() && votes.is_majority();
}

int Detector::nearest_neighbour(int rank) const {
  int nearest = -1;
  for (const int each : neighbours_)
    if (at(each).health.state == PeerState::alive && (nearest < 0 || std::abs(each - rank) < std::abs(nearest - rank)))
      nearest = each;
  return nearest;
}

int Detector::next_hop(int rank) const {
  const int next = nearest_neighbour(rank);
  return std::abs(next - rank) < std::abs(rank_ - rank) ? next : -1;
}

}  // namespace pycoll::liveness

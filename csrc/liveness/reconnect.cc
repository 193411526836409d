#include "liveness/reconnect.h"

#include <algorithm>
#include <cmath>

namespace pycoll::liveness {

void Reconnect::handle(const Path& event, double now) {
  peers_[event.rank].path = event;
  advance(event.rank, now);
}

void Reconnect::handle(const Created& event, double now) {
  Entry& entry = peers_[event.id.rank].entries[event.id.number];
  entry.first = event.first;
  require(entry, DialReason::down, now, event.first == Dialer::self ? 0 : 2 * head_start_);
  advance(event.id.rank, now);
}

void Reconnect::handle(const Destroyed& event, double) {
  peers_.at(event.id.rank).entries.erase(event.id.number);
}

void Reconnect::handle(const PhaseChanged& event, double now) {
  Peer& peer = peers_.at(event.id.rank);
  Entry& entry = at(event.id);
  if (std::exchange(entry.phase, event.phase) == event.phase) return;
  if (event.phase == Phase::unused) satisfy(event.id, entry);
  if (event.phase == Phase::down)
    require(entry, DialReason::down, now, event.id.is_control() && peer.path.is_neighbour ? 0 : timers::kAfterBreak);
  if (event.phase == Phase::open) {
    entry.attempts = entry.timeouts = 0;
    peer.loses_large_packets = false;
  }
  advance(event.id.rank, now);
}

// If a new socket gets through where the old one did not, a NAT or firewall has probably forgotten the peer's other
// flows too. An idle one would show that late, and the sentinel never.
void Reconnect::handle(const Attached& event, double now) {
  Peer& peer = peers_.at(event.id.rank);
  Entry& entry = at(event.id);
  const bool was_forgotten = entry.stalled > entry.attached || (event.id.is_control() && entry.attached != -kNever);
  if (was_forgotten && event.dialer == Dialer::self)
    for (auto& [number, other] : peer.entries)
      if (other.phase == Phase::open && std::max(other.attached, other.progressed) < entry.since - timers::kSample)
        require(other, DialReason::maybe_forgotten, now);
  if (event.id.is_control()) peer.dialer = event.dialer;
  entry.is_dialing &= event.dialer == Dialer::peer;
  satisfy(event.id, entry);
  entry.phase = Phase::greeting;
  entry.attached = now;
  entry.probing_since = kNever;
  advance(event.id.rank, now);
}

void Reconnect::handle(const DialFailed& event, double now) {
  Entry& entry = at(event.id);
  const double rounds = double(entry.attempts / peers_.at(event.id.rank).path.addresses);
  entry.is_dialing = false;
  entry.timeouts += !peers_.at(event.id.rank).path.is_suspected &&
                    (event.error == DialError::unanswered || event.error == DialError::mute);
  entry.due = now + std::min(timers::kFirstBackoff * std::exp2(rounds), timers::kLongestBackoff);
  // A dial that is accepted and then turned away can cost both ends a TLS handshake.
  if (event.error == DialError::dropped && entry.attempts > timers::kAttempts)
    entry.due += std::min((now - entry.since) / timers::kAttempts, timers::kLongestDial / 4);
  advance(event.id.rank, now);
}

void Reconnect::handle(const DialRequested& event, double now) {
  Entry& entry = at(event.id);
  require(entry, DialReason::down, now);
  entry.due = now;
  entry.is_requested = true;
  advance(event.id.rank, now);
}

// While the receiver's window is closed, the kernel sends probes and retransmits nothing.
void Reconnect::handle(const Sampled& event, double now) {
  Peer& peer = peers_.at(event.id.rank);
  Entry& entry = at(event.id);
  if (entry.phase != Phase::open && entry.phase != Phase::greeting) return;
  const DialReason before = entry.need;
  if (event.has_progressed) entry.progressed = now;
  entry.probing_since = event.probes > 0 && !event.has_progressed ? std::min(entry.probing_since, now) : kNever;
  if (event.retransmits >= timers::kStalledRetransmits ||
      now - entry.probing_since > timers::kStalledProbe + peer.round_trips()) {
    entry.stalled = now;
    require(entry, DialReason::stalled, now);
  } else if (entry.phase == Phase::open && event.retransmits == 0 && !entry.is_requested &&
             (entry.need == DialReason::stalled ||
              (entry.need == DialReason::maybe_forgotten && event.has_progressed))) {
    entry.stalled = -kNever;
    satisfy(event.id, entry);
  }
  // The greeting fills a packet. If it stays away although the small packets before it came, large ones get lost.
  if (entry.phase == Phase::greeting) {
    const double waited = now - entry.attached - peer.round_trips();
    peer.loses_large_packets |= waited > timers::kFirstDial / 2;
    if (waited > std::min(timers::kFirstDial * double(1 + entry.attempts), timers::kLongestDial / 2))
      require(entry, DialReason::stalled, now);
  }
  if (entry.need != before) advance(event.id.rank, now);
}

void Reconnect::handle(Tick, double now) {
  if (now < deadline_) return;
  deadline_ = kNever;
  for (auto& [rank, peer] : peers_) {
    if (now >= peer.due) advance(rank, now);
    deadline_ = std::min(deadline_, peer.due);
  }
}

void Reconnect::require(Entry& entry, DialReason need, double now, double delay) {
  if (std::exchange(entry.need, std::max(entry.need, need)) != DialReason::none) return;
  entry.since = now;
  entry.due = now + delay;
}

void Reconnect::cancel(ConnectionId id, Entry& entry) {
  if (std::exchange(entry.is_dialing, false)) actions_.push_back({Action::Kind::cancel_dial, id});
}

void Reconnect::satisfy(ConnectionId id, Entry& entry) {
  cancel(id, entry);
  entry.need = DialReason::none;
  entry.is_requested = false;
}

void Reconnect::advance(int rank, double now) {
  Peer& peer = peers_.at(rank);
  peer.due = kNever;
  for (auto& [number, entry] : peer.entries)
    if (entry.need != DialReason::none && entry.phase != Phase::unused && peer.path.addresses > 0)
      peer.due = std::min(peer.due, advance({rank, number}, peer, entry, now));
  deadline_ = std::min(deadline_, peer.due);
}

// Returns when the connection next needs attention. For a suspected peer, only the control connection is dialed, with
// short timeouts, so that the end of an outage shows soon. The sentinel follows it, from the end that got through.
double Reconnect::advance(ConnectionId id, Peer& peer, Entry& entry, double now) {
  if ((!id.is_control() && peer.path.is_suspected) || (id.is_sentinel() && at({id.rank}).phase != Phase::open)) {
    cancel(id, entry);
    return entry.due = kNever;
  }
  if (entry.due == kNever) {
    entry.since = now;
    entry.due = now + (id.is_sentinel() && peer.dialer == Dialer::peer ? 2 * head_start_ : 0);
    entry.attempts = entry.timeouts = 0;
  }
  // A second dial for the same connection would double the handshakes.
  const bool awaits_peer = entry.first == Dialer::peer && entry.attached == -kNever && id.is_control();
  if (is_congested_ && (entry.is_dialing || awaits_peer) && !peer.path.is_undialable &&
      now < entry.since + timers::kLongestDial)
    return now + head_start_;
  const double next = ask_to_dial_back(id, peer, entry, now);
  if (entry.is_dialing) return next;
  if (now < entry.due) return std::min(next, entry.due);
  const double rounds = peer.path.is_suspected ? 0 : double(entry.timeouts / peer.path.addresses);
  const double timeout = std::min(timers::kFirstDial * std::exp2(rounds), timers::kLongestDial);
  actions_.push_back({Action::Kind::dial, id, entry.attempts++, timeout + 2 * peer.round_trips()});
  entry.is_dialing = true;
  entry.is_securing = false;
  return ask_to_dial_back(id, peer, entry, now);
}

// A firewall may pass dials in one direction only. Neighbours dial their control connections unasked.
double Reconnect::ask_to_dial_back(ConnectionId id, Peer& peer, Entry& entry, double now) {
  const double overdue = entry.since + head_start_ + peer.round_trips();
  if (!id.is_control()) {
    // A dial back would add a handshake to those that keep this one waiting.
    if (entry.is_requested || (entry.is_dialing && entry.is_securing && !peer.path.is_undialable)) return kNever;
    if (now < overdue && !(peer.path.is_undialable && now >= entry.due)) return overdue;
    entry.is_requested = true;
    actions_.push_back({Action::Kind::request_dial, id});
    return kNever;
  }
  if (peer.path.is_neighbour || entry.attempts == 0) return kNever;
  if (const double due = std::max(peer.invited + timers::kInvite, entry.is_dialing ? overdue : now); now < due)
    return due;
  peer.invited = now;
  actions_.push_back({Action::Kind::invite, id});
  return now + timers::kInvite;
}

// If both ends dial at once, the higher rank wins, unless its dial seems to have reached somebody else.
bool Reconnect::prefers_own_dial(int rank, double seconds) const {
  return rank_ > rank && seconds < head_start_ + peers_.at(rank).round_trips();
}

// After a break of the control connection, an outage is the likelier reason.
bool Reconnect::has_dialed_in_vain(ConnectionId id, double now) const {
  const Entry& entry = at(id);
  return (id.is_data() || entry.attached == -kNever) && entry.need != DialReason::none && entry.attempts > 0 &&
         entry.due != kNever && now - entry.since > head_start_;
}

std::vector<int> Reconnect::parkable(double now) const {
  std::vector<int> ranks;
  for (const auto& [rank, peer] : peers_) {
    const auto is_settled = [now, least = timers::kLeastUse + peer.round_trips()](const auto& each) {
      return each.second.phase == Phase::open && each.second.need == DialReason::none &&
             now - each.second.attached > least;
    };
    if (!peer.path.is_neighbour && !peer.path.is_suspected && std::ranges::all_of(peer.entries, is_settled))
      ranks.push_back(rank);
  }
  std::ranges::sort(ranks, {}, [this](int rank) { return at({rank}).attached; });
  return ranks;
}

}  // namespace pycoll::liveness

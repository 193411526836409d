// Connects the failure detector to the link's sockets. What their answers mean is decided in liveness/detector.cc.
#include <algorithm>
#include <cmath>

#include "transport/tcp/link/tcp_link.h"

namespace pycoll {
namespace {

constexpr int kDatagramsAtOnce = 64;                           // so that a flood of them does not hold the mutex
constexpr double kLongestGap = 3 * liveness::timers::kSample;  // seconds between two arrivals of a steady transfer

}  // namespace

void TcpLink::hear_datagrams(size_t socket) {
  for (int i = 0; i < kDatagramsAtOnce; ++i) {
    const std::optional<tcp::Hello> hello = datagrams_.next(socket);
    if (!hello) return;
    if (hello->purpose != tcp::Hello::Purpose::alive || !authenticator_.accept(*hello)) {
      acceptor_.count_refusal();
      continue;
    }
    contact(hello->from, Dialer::peer);
    hear_heartbeat(hello->from, Detector::Via::udp, hello->asks, hello->detail);
  }
}

void TcpLink::hear_heartbeat(int rank, Detector::Via via, bool is_ping, uint32_t milliseconds) {
  if (is_ping)
    detect(Detector::Ping{rank, via, milliseconds * 1e-3});
  else
    detect(Detector::Reply{rank, via, connections_.is_handshake_slow(rank)});
}

// The connections have just been sampled, on the same grid.
void TcpLink::take_samples(double now) {
  next_samples_ = (std::floor(now / liveness::timers::kSample) + 1) * liveness::timers::kSample;
  double moved = 0;
  for (const auto& [peer, samples] : samples_) {
    moved = std::max(moved, samples.moved);
    const bool shows_liveness =
        now - samples.moved < kLongestGap && (samples.is_blind || !notes_.at(peer).has_mark_arrived());
    if (shows_liveness || samples.delayed_until > now)
      detector_.handle(Detector::Sampled{peer, samples.delayed_until - now, shows_liveness ? samples.moved : 0}, now);
  }
  detect(liveness::Tick{});
  if (moved - moved_ > kLongestGap) moving_since_ = moved;
  moved_ = moved;
}

bool TcpLink::is_transferring() const {
  return Deadline::now() - moved_ < kLongestGap && moved_ - moving_since_ > kLongestGap;
}

void TcpLink::note(const Detector::SocketChanged& event) {
  if (event.status == liveness::SocketStatus::parked) datagrams_.forget(event.id.rank);
  detect(event);
  changed_.notify_all();
}

void TcpLink::carry_out(const Detector::Action& action) {
  using Kind = Detector::Action::Kind;
  const int peer = action.rank;
  switch (action.kind) {
    case Kind::ping:
    case Kind::reply: return send_heartbeat(action);
    case Kind::check_process:
      if (state_of({pids_[size_t(peer)], 0}) == ProcessState::died) detect(Detector::EndReported{peer});
      return;
    case Kind::monitor: return monitor(peer);
    case Kind::report_ends:
      for (const int ended : action.ended)
        notes_.at(peer).queue({tcp::ControlMessage::Kind::ended, uint32_t(peer), uint64_t(ended)});
      return notes_.at(peer).write();
    case Kind::changed:
      if (const liveness::Health health = health_of(peer); health.is_final()) {
        connections_.orphan(peer);
        datagrams_.forget(peer);
      } else {
        connections_.set_suspected(peer, health.is_silent());
      }
      changed_.notify_all();
      return notify_groups();
  }
}

void TcpLink::send_heartbeat(const Detector::Action& action) {
  if (action.via == Detector::Via::relay) {
    using Kind = tcp::ControlMessage::Kind;
    return send_by_relay(action.rank, connections_.is_handshake_slow(action.rank) ? Kind::handshake_ping : Kind::ping);
  }
  tcp::Hello heartbeat;
  heartbeat.purpose = tcp::Hello::Purpose::alive;
  heartbeat.asks = action.kind == Detector::Action::Kind::ping;
  heartbeat.detail = uint32_t(std::min(std::ceil(1e3 * action.waited), 4e9));
  if (action.via == Detector::Via::tcp) {
    tcp::NoteStream& notes = notes_.at(action.rank);
    notes.send({tcp::ControlMessage::Kind::heartbeat, heartbeat.detail, heartbeat.asks});
    if (heartbeat.asks && action.waited == 0) notes.mark();
  } else if (const tcp::Routes& routes = connections_.routes(action.rank);
             routes.has_place() && routes.place().prefix.empty()) {
    datagrams_.send(routes.best(), authenticator_.sign(heartbeat, action.rank));
  }
  connections_.wake_by(detector_.next_deadline());
}

// The first hop may lead away from the peer, since the neighbours on the way to it may be the ranks that were lost.
void TcpLink::send_by_relay(int peer, tcp::ControlMessage::Kind kind) {
  if (const int first = detector_.nearest_neighbour(peer); first >= 0 && is_secure())
    send(first, tcp::ControlMessage{kind, uint32_t(peer), uint64_t(rank())});
}

// A handshake waits for the processor on a busy host, while the link's thread still answers. A reply says nothing of
// the direct way, so there is none unless a dial from one of the two ends has got through.
void TcpLink::hear_relayed(const tcp::ControlMessage& word) {
  using Kind = tcp::ControlMessage::Kind;
  const int to = int(word.number), origin = int(word.value);
  if (to != rank()) {
    if (const int next = detector_.next_hop(to); next >= 0) send(next, word);
  } else if (word.kind == Kind::reply) {
    detect(Detector::Reply{origin, Detector::Via::relay, true});
  } else if (!health_of(origin).is_final() &&
             (word.kind == Kind::handshake_ping || connections_.is_handshake_slow(origin))) {
    send_by_relay(origin, Kind::reply);
  }
}

void TcpLink::monitor(const Detector::Monitored& event, Dialer first) {
  contact(event.rank, first);
  connections_.make_neighbour(event.rank);
  if (!pids_[size_t(event.rank)]) connections_.add_sentinel(event.rank);
  detect(event);
}

// If the rank has ended, its neighbours know.
void TcpLink::invite(int peer) {
  if (!has_given_up(peer)) pass_on({tcp::ControlMessage::Kind::invite, uint32_t(peer), uint64_t(rank())});
}

void TcpLink::pass_on(const tcp::ControlMessage& word) {
  const int to = int(word.number), subject = int(word.value);
  const bool invites = word.kind == tcp::ControlMessage::Kind::invite;
  if (subject == to) return;
  if (to == rank() && !invites) return detect(Detector::EndReported{subject});
  if (to == rank()) {
    contact(subject);
    return connections_.unpark(subject);
  }
  if (invites && detector_.has_proof_of_end(to) && !has_given_up(subject))
    return pass_on({tcp::ControlMessage::Kind::ended, uint32_t(subject), uint64_t(to)});
  if (const int next = detector_.next_hop(to); next >= 0) send(next, word);
}

void TcpLink::say_goodbye(int peer) {
  send(peer, tcp::ControlMessage{tcp::ControlMessage::Kind::goodbye, 0, has_given_up(peer)});
}

}  // namespace pycoll

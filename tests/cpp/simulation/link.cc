#include "link.h"

#include <cmath>
#include <numeric>

#include "liveness/overlay.h"

namespace simulation {

Link::Link(Clock& clock, Network& network, Owner& owner, int rank, liveness::Timeouts timeouts)
    : clock_(clock),
      network_(network),
      owner_(owner),
      rank_(rank),
      detector_(rank, network.layout().ranks, timeouts),
      reconnect_(rank),
      undialable_(size_t(detector_.size())) {}

void Link::connect(int few) {
  std::vector<int> all(size_t(detector_.size()));
  std::iota(all.begin(), all.end(), 0);
  for (const int rank : all)
    if (network_.layout().is_near(rank, rank_)) detect(Detector::Local{rank});
  for (const int rank : liveness::new_neighbours(rank_, all, 0, few))
    monitor({rank, true}, rank < rank_ ? Dialer::self : Dialer::peer);
}

void Link::monitor(const Detector::Monitored& event, Dialer first) {
  open({event.rank}, first);
  detect(event);
  update_path(event.rank);
  if (!network_.layout().is_near(event.rank, rank_)) open({event.rank, ConnectionId::kSentinel}, Dialer::peer);
}

void Link::update_path(int rank) {
  decide(Reconnect::Path{rank, 1, 2 * network_.layout().latency, detector_.is_neighbour(rank),
                         detector_.health(rank, 0).is_silent(), undialable_[size_t(rank)]});
}

ConnectionId Link::id_of(int to, Traffic traffic) const {
  return {to, traffic == Traffic::control ? 0 : 2 * uint32_t(traffic) - (rank_ > to)};
}

Link::Connection& Link::open(ConnectionId id, Dialer first) {
  if (const auto found = connections_.find(id); found != connections_.end()) return found->second;
  if (id.is_control())
    update_path(id.rank);
  else
    open({id.rank}, first);
  Connection& connection = connections_[id];
  decide(Reconnect::Created{id, first});
  detect(Detector::Contacted{id.rank});
  if (id.is_sentinel() && !detector_.is_neighbour(id.rank)) monitor({id.rank}, first);
  if (is_final(id.rank)) decide(Reconnect::PhaseChanged{id, Phase::unused});
  return connection;
}

void Link::send(int to, Traffic traffic, Message message) {
  if (is_final(to)) return;
  Connection& connection = open(id_of(to, traffic), Dialer::self);
  if (connection.phase == Phase::open && !connection.is_suspended)
    network_.write(connection.socket, std::move(message));
  else
    connection.waiting.push_back(std::move(message));
}

bool Link::has_sent(int to, Traffic traffic) {
  const auto found = connections_.find(id_of(to, traffic));
  return found == connections_.end() || found->second.waiting.empty();
}

liveness::Health Link::look_at(int rank) {
  if (detector_.health(rank, 0).state == liveness::PeerState::unmet) open({rank}, Dialer::self);
  detect(Detector::Awaited{rank});
  return detector_.health(rank, clock_.now());
}

void Link::say_goodbye() {
  for (const int rank : detector_.met())
    send(rank, Traffic::control, {Message::Kind::goodbye, detector_.is_excluded(rank)});
}

// ---- Actions

void Link::carry_out(const Detector::Action& action) {
  using Kind = Detector::Action::Kind;
  const int rank = action.rank;
  switch (action.kind) {
    case Kind::ping:
    case Kind::reply: {
      if (action.via == Detector::Via::relay) return;  // These links have no TLS.
      const Message heartbeat{action.kind == Kind::ping ? Message::Kind::ping : Message::Kind::reply,
                              int(std::ceil(1e3 * action.waited))};
      if (action.via == Detector::Via::tcp) return send(rank, Traffic::control, heartbeat);
      return network_.send_datagram(rank_, rank, heartbeat);
    }
    case Kind::check_process:
      if (!network_.is_alive(rank)) detect(Detector::EndReported{rank});
      return;
    case Kind::monitor: return monitor({rank}, Dialer::self);
    case Kind::report_ends:
      for (const int ended : action.ended) send(rank, Traffic::control, {Message::Kind::ended, rank, ended});
      return;
    case Kind::changed:
      for (auto each = connections_.find({rank});
           is_final(rank) && each != connections_.end() && each->first.rank == rank; ++each)
        decide(Reconnect::PhaseChanged{each->first, Phase::unused});
      update_path(rank);
      return owner_.on_health(rank);
  }
}

void Link::carry_out(const Reconnect::Action& action) {
  using Kind = Reconnect::Action::Kind;
  const ConnectionId id = action.id;
  switch (action.kind) {
    case Kind::dial: {
      const int socket = starved_ ? -1 : network_.connect(rank_, id.rank);
      if (socket >= 0) network_[socket].connection = id.number;
      const Dial& dial = dials_[id] = {socket, action.timeout, clock_.now() + (starved_ ? 0 : action.timeout)};
      next_dial_timeout_ = std::min(next_dial_timeout_, dial.until);
      return;
    }
    case Kind::cancel_dial:
      if (const auto dial = dials_.extract(id); dial && dial.mapped().socket >= 0) network_.abort(dial.mapped().socket);
      return;
    case Kind::request_dial: return send(id.rank, Traffic::control, {Message::Kind::call, int(id.number)});
    case Kind::invite:
      if (!detector_.is_excluded(id.rank)) pass_on({Message::Kind::invite, id.rank, rank_});
  }
}

// ---- Events

double Link::next_deadline() const {
  return std::min({detector_.next_deadline(), reconnect_.next_deadline(), next_sample_, next_dial_timeout_});
}

void Link::tick() {
  const double now = clock_.now();
  std::vector<ConnectionId> due;
  for (const int socket : std::exchange(backlog_, {})) on_socket(socket);
  detect(liveness::Tick{});
  if (now >= next_sample_) {
    next_sample_ = (std::floor(now / liveness::timers::kSample) + 1) * liveness::timers::kSample;
    for (const auto& [id, connection] : connections_) {
      if (connection.socket < 0) continue;
      Socket& socket = network_[connection.socket];
      decide(Reconnect::Sampled{id, socket.retransmits, socket.probes, std::exchange(socket.has_progressed, false)});
      if (id.is_control() && (socket.retransmits > 0 || connection.reported != Status::open)) due.push_back(id);
    }
  }
  if (now >= next_dial_timeout_) {
    next_dial_timeout_ = kNever;
    for (const auto& [id, dial] : dials_)
      if (now >= dial.until)
        due.push_back(id);
      else
        next_dial_timeout_ = std::min(next_dial_timeout_, dial.until);
  }
  for (const ConnectionId id : due) tend(id);
  decide(liveness::Tick{});
}

void Link::on_socket(int socket) {
  if (network_[socket].connection < 0) return admit(socket);
  tend({network_[socket ^ 1].rank, uint32_t(network_[socket].connection)});
}

void Link::on_datagram(int from, const Message& message) {
  open({from}, Dialer::peer);
  on_received(from, Detector::Via::udp, message);
}

void Link::admit(int socket) {
  Socket& caller = network_[socket];
  const int rank = network_[socket ^ 1].rank;
  if (starved_) return backlog_.push_back(socket);
  if (caller.state != Socket::State::open || caller.unread.empty()) return;
  const ConnectionId id{rank, uint32_t(std::exchange(caller.unread, {}).front().a)};
  Connection& connection = open(id, Dialer::peer);
  const auto own = dials_.find(id);
  if (is_final(rank) || socket < connection.newest ||
      (own != dials_.end() && own->second.greeted != kNever &&
       reconnect_.prefers_own_dial(rank, clock_.now() - own->second.greeted)))
    return network_.abort(socket);
  if (reconnect_.has_dialed_in_vain(id, clock_.now())) undialable_[size_t(rank)] = true;
  connection.newest = socket;
  caller.connection = id.number;
  network_.write(socket, {Message::Kind::answer});
  attach(id, socket, Dialer::peer);
  tend(id);
}

void Link::advance_dial(ConnectionId id) {
  using liveness::DialError;
  const auto found = dials_.find(id);
  if (found == dials_.end()) return;
  Dial& dial = found->second;
  Connection& connection = connections_.at(id);
  DialError error = DialError::starved;
  if (const int number = dial.socket; number >= 0) {
    const Socket& socket = network_[number];
    if (!socket.unread.empty()) {
      dials_.erase(found);
      undialable_[size_t(id.rank)] = false;
      return attach(id, number, Dialer::self);
    }
    if (socket.state == Socket::State::open && dial.greeted == kNever) {
      connection.is_suspended = true;
      dial.greeted = clock_.now();
      dial.until = clock_.now() + 2 * dial.timeout;
      next_dial_timeout_ = std::min(next_dial_timeout_, dial.until);
      network_.write(number, {Message::Kind::hello, int(id.number)});
    }
    if (socket.end == Socket::End::none && clock_.now() < dial.until) return;
    error = socket.end == Socket::End::refused ? DialError::refused
            : socket.end == Socket::End::none  ? DialError::unanswered
                                               : DialError::dropped;
    network_.abort(number);
  }
  dials_.erase(found);
  decide(Reconnect::DialFailed{id, error});
  if (connection.is_suspended) sever(id, connection);
  if (id.is_control()) detect(Detector::DialFailed{id.rank, error, !undialable_[size_t(id.rank)]});
}

void Link::attach(ConnectionId id, int socket, Dialer dialer) {
  Connection& connection = connections_.at(id);
  decide(Reconnect::Attached{id, dialer});
  sever(id, connection);
  connection.socket = socket;
  connection.phase = Phase::greeting;
  connection.is_suspended = false;
  network_.write(socket, {Message::Kind::preamble});
  update_path(id.rank);
}

// What the socket has not delivered is sent again on the next.
void Link::sever(ConnectionId id, Connection& connection) {
  if (connection.socket < 0) return;
  read(id, connection);
  Socket& socket = network_[connection.socket];
  const bool is_proxied = network_.layout().crosses(network_.layout().proxy, rank_, id.rank);
  if (connection.phase == Phase::open)
    connection.last_break = socket.end == Socket::End::none    ? Status::none
                            : socket.end == Socket::End::reset ? Status::reset
                            : is_proxied                       ? Status::proxy_closed
                                                               : Status::closed;
  std::erase_if(socket.unsent, [](const Message& message) { return message.kind <= Message::Kind::preamble; });
  connection.waiting.insert(connection.waiting.begin(), socket.unsent.begin(), socket.unsent.end());
  network_.abort(std::exchange(connection.socket, -1));
  connection.phase = Phase::down;
}

void Link::read(ConnectionId id, Connection& connection) {
  std::vector<Message>& unread = network_[connection.socket].unread;
  for (const Message& message : unread) {
    if (message.kind > Message::Kind::preamble) on_received(id.rank, Detector::Via::tcp, message);
    if (message.kind != Message::Kind::preamble) continue;
    connection.phase = Phase::open;
    connection.last_break = Status::none;
    for (Message& each : std::exchange(connection.waiting, {})) network_.write(connection.socket, std::move(each));
  }
  unread.clear();
}

void Link::tend(ConnectionId id) {
  Connection& connection = connections_.at(id);
  advance_dial(id);
  if (connection.socket >= 0) {
    read(id, connection);
    if (network_[connection.socket].end != Socket::End::none) sever(id, connection);
  }
  const Phase phase = connection.is_suspended ? Phase::down : connection.phase;
  decide(Reconnect::PhaseChanged{id, is_final(id.rank) ? Phase::unused : phase});
  if (id.is_data()) return;
  const Status status = phase == Phase::open && !reconnect_.needs_socket(id) ? Status::open : connection.last_break;
  if (std::exchange(connection.reported, status) != status)
    detect(Detector::SocketChanged{id, status, 2 * network_.layout().latency});
}

void Link::on_received(int from, Detector::Via via, const Message& message) {
  switch (message.kind) {
    case Message::Kind::ping: return detect(Detector::Ping{from, via, message.a * 1e-3});
    case Message::Kind::reply: return detect(Detector::Reply{from, via});
    case Message::Kind::goodbye: return detect(Detector::Goodbye{from, message.a != 0});
    case Message::Kind::call:
      open({from, uint32_t(message.a)}, Dialer::peer);
      return decide(Reconnect::DialRequested{{from, uint32_t(message.a)}});
    case Message::Kind::invite:
    case Message::Kind::ended: return pass_on(message);
    default: return owner_.on_message(from, message);
  }
}

void Link::pass_on(const Message& message) {
  const int to = message.a, subject = message.b;
  const bool invites = message.kind == Message::Kind::invite;
  if (subject == to) return;
  if (to == rank_) return invites ? void(open({subject}, Dialer::self)) : detect(Detector::EndReported{subject});
  if (invites && detector_.has_proof_of_end(to) && !detector_.is_excluded(subject))
    return pass_on({Message::Kind::ended, subject, to});
  if (const int next = detector_.next_hop(to); next >= 0) send(next, Traffic::control, message);
}

}  // namespace simulation

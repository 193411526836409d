// How connections get their sockets: by dialing, or by admitting a caller.
#include <bit>

#include "transport/tcp/link/connections.h"

namespace pycoll::tcp {
namespace {

constexpr double kNamedNetwork = 2 * liveness::timers::kFirstDial;  // Each end gets two dials on it.

}  // namespace

void Connections::update_path(int rank) {
  Peer& peer = peers_[rank];
  if (!peer.routes.has_place() && size_t(rank) < places_.size())
    peer.routes.set_place(places_[size_t(rank)], interfaces_);
  peer.path.rank = rank;
  peer.path.addresses = peer.routes.round();
  peer.path.is_undialable = peer.routes.is_undialable();
  decide(peer.path);
}

// A dial is only started here. Its outcome comes as an event of its own, so no connection changes under a caller.
void Connections::run_actions() {
  using Kind = Reconnect::Action::Kind;
  for (const Reconnect::Action& action : reconnect_.take_actions()) {
    const Key key = action.id;
    switch (action.kind) {
      case Kind::dial: dial(action); break;
      case Kind::cancel_dial:
        if (auto dial = dials_.extract(key)) dial.mapped().socket().reset();
        break;
      case Kind::request_dial:
        owner_.send(key.rank,
                    {ControlMessage::Kind::call, key.number, std::bit_cast<uint64_t>(entries_.at(key).description)});
        break;
      case Kind::invite: owner_.invite(key.rank); break;
    }
  }
  wake_by(reconnect_.next_deadline());
}

void Connections::dial(const Reconnect::Action& action) {
  const Key key = action.id;
  Routes& routes = peers_[key.rank].routes;
  // Ranks that first connect in mid-job have little time, so they do not wait for a network that has failed another.
  if (key.is_control())
    routes.note_attempt(action.attempt, Deadline::now(), detour_.empty() ? kNamedNetwork * handshake_factor() : 0);
  const auto stream = key.is_data() ? std::optional<size_t>(entries_.at(key).description.stream) : std::nullopt;
  const Route route = routes.route(action.attempt, stream);
  Dial& dial = dials_.try_emplace(key, route, action.timeout, key.rank, routes.place().prefix).first->second;
  if (!dial.socket()) return releases_->add(key);
  wake_by(dial.until());
  note_descriptor(dial.socket().fd());
  epoll_.set(dial.socket().fd(), EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, name_of(key));
}

void Connections::advance_dial(Key key, Entry& entry) {
  const auto found = dials_.find(key);
  if (found == dials_.end()) return;
  if (Dial& dial = found->second; dial.advance(authenticator_, handshakes(), name_of(key)) == Dial::Step::connected) {
    entry.connection->suspend();
    Hello hello;
    hello.number = key.number;
    hello.detail = dial.socket().own_address().port();
    hello.description = entry.description;
    dial.greet(authenticator_.sign(hello, key.rank));
  }
  if (found->second.step() == Dial::Step::securing) reconnect_.handle(Reconnect::TlsStarted{key}, Deadline::now());
  if (found->second.step() < Dial::Step::answered) return;
  auto finished = dials_.extract(found);
  Dial& dial = finished.mapped();
  Routes& routes = peers_[key.rank].routes;
  if (dial.step() == Dial::Step::answered) {
    routes.note_answer(dial.route());
    if (detour_.empty()) detour_ = routes.detour();
    entry.is_direct &= dial.is_direct();
    attach(key, entry, std::move(dial.socket()), Dialer::self);
    return owner_.set_starved(false);
  }
  routes.note_failure(dial);
  entry.connection->reset_if_suspended();
  decide(Reconnect::DialFailed{key, dial.why()});
  if (dial.why() == Dial::Why::starved && entry.description.stream == 0 && !key.is_sentinel()) owner_.set_starved(true);
  if (key.is_control() && dial.route().to == routes.best())
    owner_.note(liveness::Detector::DialFailed{key.rank, dial.why(), routes.is_trusted()});
}

bool Connections::is_handshake_slow(int rank) const {
  const auto found = dials_.find({rank});
  return found != dials_.end() && found->second.is_handshake_slow();
}

bool Connections::admit(const Hello& hello, Socket socket) {
  const Key key{hello.from, hello.number};
  Entry* const entry = peers_[key.rank].orphaned ? nullptr : find_or_welcome(key, hello.description);
  if (!entry || hello.serial < entry->serial || entry->connection->state() == Connection::State::ended) return false;
  Dial* const own = dials_.contains(key) ? &dials_.at(key) : nullptr;
  // After a TLS handshake, the own dial has reached the right rank however slowly that answers.
  if (own && own->step() == Dial::Step::greeted &&
      reconnect_.prefers_own_dial(key.rank, socket.tls() ? 0 : Deadline::now() - own->greeted()))
    return true;
  try {
    const Address source = socket.peer_address();
    Hello answer = authenticator_.answer(hello, source.port() == hello.detail);
    const iovec from[] = {{&answer, sizeof answer}};
    // If the caller's host has accepted this rank's dial, the caller was only slow and is not behind a firewall.
    const bool got_through =
        own && own->route().to.host() == source.host() && own->socket() && own->socket().is_connected();
    routes(key.rank).note_caller(source, !got_through && reconnect_.has_dialed_in_vain(key, Deadline::now()));
    if (socket.write(from) != sizeof answer) return true;
    entry->is_direct &= answer.detail != 0;
  } catch (const Socket::SocketError&) {  // The caller has given this attempt up.
    return true;
  }
  entry->serial = hello.serial;
  attach(key, *entry, std::move(socket), Dialer::peer);
  tend(key, false);
  return true;
}

void Connections::attach(Key key, Entry& entry, Socket socket, Dialer dialer) {
  unpark(key.rank);
  note_descriptor(socket.fd());
  entry.events = 0;
  authenticator_.remember(key.rank, socket);
  entry.connection->attach(std::move(socket));
  decide(Reconnect::Attached{key, dialer});
  if (key.is_control()) round_trip(key.rank);
  update_path(key.rank);
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/connections.h"

#include <algorithm>
#include <bit>
#include <cmath>

namespace pycoll::tcp {
namespace {

using State = Connection::State;

// Bytes that a proxy may have acknowledged and not passed on: by Linux's defaults, two socket buffers hold 10 MiB. As
// much is kept where the kernel does not say what was acknowledged.
constexpr size_t kProxySlack = 12 << 20, kNotesSlack = 32 << 10, kBlindNotesSlack = 1 << 20;

}  // namespace

Connections::Connections(Owner& owner, Authenticator& authenticator, Epoll& epoll)
    : owner_(owner),
      authenticator_(authenticator),
      epoll_(epoll),
      rank_(authenticator.rank()),
      reconnect_(rank_, liveness::timers::kHeadStart * handshake_factor()) {
  if (authenticator.tls()) handshakes_.emplace(*authenticator.tls(), signal());
  if (!sees_acknowledgements_) slack_ = kProxySlack;
}

SharedConnection Connections::contact(int rank, Dialer first) {
  entries_[{rank}] = {std::make_shared<Connection>(sees_acknowledgements_ ? kNotesSlack : kBlindNotesSlack)};
  update_path(rank);
  decide(Reconnect::Created{{rank}, first});
  return notes(rank);
}

void Connections::make_neighbour(int rank) {
  peers_[rank].path.is_neighbour = true;
  unpark(rank);
  update_path(rank);
}

void Connections::add_sentinel(int rank) {
  const Key key{rank, Key::kSentinel};
  if (peers_[rank].orphaned || !entries_.try_emplace(key, Entry{std::make_shared<Connection>()}).second) return;
  decide(Reconnect::Created{key, Dialer::peer});
}

bool Connections::awaits_sentinel(int rank) const {
  const auto found = entries_.find({rank, Key::kSentinel});
  return found != entries_.end() && found->second.status == liveness::SocketStatus::none;
}

void Connections::set_suspected(int rank, bool suspected) {
  peers_[rank].path.is_suspected = suspected;
  update_path(rank);
}

std::vector<Connections::Key> Connections::keys_of(int rank) const {
  std::vector<Key> keys;
  for (auto each = entries_.lower_bound({rank}); each != entries_.end() && each->first.rank == rank; ++each)
    keys.push_back(each->first);
  return keys;
}

double Connections::round_trip(int rank) {
  // A socket that has measured none reports the largest number, and no socket reports 0.
  const double seconds = notes(rank)->on_socket(&Socket::round_trip);
  if (seconds > 0 && seconds < liveness::timers::kLongestDial) peers_[rank].path.round_trip = seconds;
  return peers_[rank].path.round_trip;
}

void Connections::connect(std::vector<Place> places, const std::vector<std::string>& interfaces) {
  places_.resize(places.size());
  for (size_t rank = 0; rank < places.size(); ++rank)
    if (places_[rank].hosts.empty()) places_[rank] = std::move(places[rank]);
  interfaces_ = interfaces;
  if (std::ranges::any_of(places_, [](const Place& place) { return !place.prefix.empty(); })) slack_ = kProxySlack;
  for (const auto& [key, entry] : entries_)
    if (key.is_control()) update_path(key.rank);
}

SharedConnection Connections::add(Key key, const Description& description, Dialer first) {
  const auto connection = std::make_shared<Connection>(slack_);
  entries_[key] = {connection, description};
  decide(Reconnect::Created{key, first});
  return {connection.get(), [connection, key, releases = releases_](Connection*) {
            connection->release();
            releases->add(key);
          }};
}

SharedConnection Connections::open(int rank, const Description& description) {
  Peer& peer = peers_[rank];
  const Key key{rank, 2 * ++peer.last_number - (rank_ > rank)};
  unpark(rank);
  const SharedConnection connection = add(key, description, peer.orphaned ? Dialer::peer : Dialer::self);
  if (peer.orphaned) connection->orphan();
  tend(key, false);
  return connection;
}

Connections::Entry* Connections::find_or_welcome(Key key, const Description& description) {
  if (key.is_sentinel() && !entries_.contains(key)) {
    add_sentinel(key.rank);
    owner_.monitor(key.rank);
  }
  if (key.is_data() && !is_own(key) && description.is_valid() && peers_[key.rank].opened.insert((key.number + 1) / 2))
    owner_.welcome(key.rank, description, add(key, description, Dialer::peer));
  const auto found = entries_.find(key);
  return found == entries_.end() ? nullptr : &found->second;
}

void Connections::on_received(int rank, const ControlMessage& word) {
  if (word.kind == ControlMessage::Kind::park) return park(rank);
  const Key key{rank, word.number};
  if (key.is_control()) return;
  if (word.kind == ControlMessage::Kind::call) {
    unpark(rank);
    if (find_or_welcome(key, std::bit_cast<Description>(word.value))) decide(Reconnect::DialRequested{key});
  } else if (const auto found = entries_.find(key); found != entries_.end()) {
    found->second.heard_closed = true;
    if (word.value == ControlMessage::kLost)
      found->second.connection->fail();
    else
      found->second.connection->finish(word.value);
  } else if (!is_own(key) && peers_[rank].opened.insert((word.number + 1) / 2)) {  // It has never got here.
    owner_.send(rank, {ControlMessage::Kind::close, word.number, 0});
  }
  tend(key, false);
}

void Connections::handle(uint64_t name, uint32_t events) {
  tend({int((name & ~kName) >> 32), uint32_t(name)}, events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR));
}

double Connections::advance(double now, bool has_visitors) {
  if (is_short_ && now >= next_parking_) park_some();
  std::vector<Key> due;
  {
    const std::lock_guard lock(releases_->mutex);
    due.swap(releases_->keys);
  }
  if (now >= next_look_) {
    // Samples are aligned with the heartbeats, so that one wakeup serves both.
    const double interval = liveness::timers::kSample * std::max(1, local_ranks_ / liveness::timers::kSamplingRanks);
    next_look_ = (std::floor(now / interval) + 1) * interval;
    for (auto& [key, entry] : entries_) {
      const auto [retransmits, probes, has_progressed] = entry.connection->update(now);
      const bool needed_socket = reconnect_.needs_socket(key);
      reconnect_.handle(Reconnect::Sampled{key, retransmits, probes, has_progressed}, now);
      if (reconnect_.needs_socket(key) != needed_socket || (key.is_data() && peers_[key.rank].orphaned))
        due.push_back(key);
    }
    run_actions();
  }
  for (const auto& [key, dial] : dials_)
    if (dial.until() <= now) due.push_back(key);
  for (const Key key : due) tend(key, false);
  const auto is_connected = [](const auto& each) { return each.second.step() != Dial::Step::connecting; };
  if (handshake_factor() > 1) decide(Reconnect::Congested{has_visitors || std::ranges::any_of(dials_, is_connected)});
  decide(liveness::Tick{});
  double next = std::min({next_look_, reconnect_.next_deadline(), is_short_ ? next_parking_ : next_look_});
  for (const auto& [key, dial] : dials_) next = std::min(next, dial.until());
  return next;
}

// Each end sends `close` once. The end that receives it first reads all data before it sends its own, so the other then
// knows that nothing has to be kept for replay.
void Connections::tend(Key key, bool ending) {
  const auto found = entries_.find(key);
  if (found == entries_.end()) return;
  Entry& entry = found->second;
  Connection& connection = *entry.connection;
  const Peer& peer = peers_[key.rank];
  if (!peer.orphaned) advance_dial(key, entry);
  const uint32_t events = connection.advance(ending) | (key.is_control() ? EPOLLIN | EPOLLOUT : 0) | EPOLLET;
  const State state = connection.state();
  const int fd = connection.on_socket(&Socket::fd);
  if (fd >= 0 && std::exchange(entry.events, events) != events) epoll_.set(fd, events, name_of(key));
  const std::optional<uint64_t> total = connection.total();
  if (key.is_data() && (total || state == State::ended) && !std::exchange(entry.closed, true))
    owner_.send(key.rank, {ControlMessage::Kind::close, key.number,
                           connection.has_failed() ? ControlMessage::kLost : total.value_or(0)});
  if (key.is_control()) owner_.attend(key.rank);
  if (peer.parked_at && connection.is_wanted()) unpark(key.rank);
  using Phase = Reconnect::Phase;
  const bool is_unused = state == State::ended || peer.orphaned || peer.parked_at || total == 0u;
  const Phase phase = state == State::down ? Phase::down : state == State::greeting ? Phase::greeting : Phase::open;
  decide(Reconnect::PhaseChanged{key, is_unused ? Phase::unused : phase});
  if (!key.is_data()) return report_status(key, entry);
  if (state != State::ended || !(entry.heard_closed || peer.orphaned)) return;
  decide(Reconnect::Destroyed{key});
  entries_.erase(found);
}

void Connections::report_status(Key key, Entry& entry) {
  using Status = liveness::SocketStatus;
  const State state = entry.connection->state();
  const Connection::Break last_break = entry.connection->last_break();
  Status status = Status::none;
  if ((state == State::open || state == State::replaying) && !reconnect_.needs_socket(key)) status = Status::open;
  if (status == Status::open) peers_[key.rank].routes.note_open();
  if (last_break == Connection::Break::reset) status = Status::reset;
  if (last_break == Connection::Break::closed) status = entry.is_direct ? Status::closed : Status::proxy_closed;
  if (parked_at(key.rank)) status = Status::parked;
  if (std::exchange(entry.status, status) != status)
    owner_.note(liveness::Detector::SocketChanged{key, status, peers_[key.rank].path.round_trip});
}

void Connections::orphan(int rank) {
  peers_[rank].orphaned = true;
  for (const Key key : keys_of(rank)) {
    entries_.at(key).connection->orphan();
    releases_->add(key);  // The caller may be in the middle of tend().
  }
}

void Connections::drop(int rank) {
  for (const Key key : keys_of(rank)) entries_.at(key).connection->fail();
  orphan(rank);
}

void Connections::renew() {
  for (auto& [key, entry] : entries_) {
    if (!key.is_control() || entry.connection->state() != State::open) continue;
    entry.connection->suspend();
    entry.connection->reset_if_suspended();
    releases_->add(key);
  }
}

bool Connections::has_delivered(int rank) {
  return std::ranges::all_of(keys_of(rank), [this](Key key) {
    const Entry& entry = entries_.at(key);
    if (entry.connection->total().value_or(0) == 0) return true;
    return sees_acknowledgements_ ? entry.connection->unanswered() == 0 : entry.heard_closed;
  });
}

uint64_t Connections::carried() {
  uint64_t bytes = 0;
  for (auto& [key, entry] : entries_)
    if (key.is_data()) bytes += entry.connection->carried();
  return bytes;
}

bool Connections::has_data_socket(int rank) const {
  return std::ranges::any_of(
      keys_of(rank), [this](Key key) { return key.is_data() && entries_.at(key).connection->state() == State::open; });
}

std::string Connections::trouble(int rank) {
  const Routes& routes = peers_[rank].routes;
  if (!routes.has_place()) return "";
  if (reconnect_.loses_large_packets(rank))
    return routes.best().text() + ": small packets get through and large ones do not, as when an MTU is set too high";
  if (std::ranges::none_of(keys_of(rank),
                           [this](Key key) { return !key.is_sentinel() && reconnect_.needs_socket(key); }))
    return "";
  const std::string troubles = routes.troubles();
  return troubles.empty() ? routes.best().text() + ": no answer yet" : troubles;
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/connections.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "core/deadline.h"

namespace pycoll::tcp {
namespace {

using State = Connection::State;

constexpr double kHeadStart = 0.25;   // seconds, and a few round trips, that one end dials before the other does too
constexpr double kAfterBreak = 0.01;  // seconds in which a word may say that a socket has ended on purpose
constexpr double kInvite = 1;         // seconds between two invitations
constexpr double kFirstAttempt = 1, kLongestAttempt = 16;    // seconds
constexpr double kFirstRetry = 0.001, kLongestRetry = 0.25;  // seconds between two rounds of attempts
constexpr double kLookAtAll = 0.25;                          // seconds
constexpr double kSomeTrips = 4;
// After so many retransmissions in vain the system waits for seconds between two, and a new socket is quicker. It also
// gets past a firewall that has forgotten the old one.
constexpr int kStalled = 3;
// Bytes that a proxy may have acknowledged and not passed on: by Linux's defaults, two socket buffers hold 10 MiB.
constexpr size_t kProxySlack = 12 << 20, kNotesSlack = 32 << 10;

}  // namespace

Connections::Connections(Owner& owner, Authenticator& authenticator, Epoll& epoll)
    : owner_(owner), authenticator_(authenticator), epoll_(epoll), rank_(authenticator.rank()) {}

SharedConnection Connections::contact(int rank, bool lasting, bool called) {
  Entry& entry = entries_[key_of(rank, 0)];
  entry.connection = std::make_shared<Connection>(kNotesSlack);
  peers_[rank].lasting = lasting;
  if (!places_.empty()) {
    routes(rank).set_place(places_[size_t(rank)], interfaces_);
    want(key_of(rank, 0), entry, called ? 2 * kHeadStart : 0);
    signal().notify();
  }
  return entry.connection;
}

std::vector<Connections::Key> Connections::keys_of(int rank) const {
  std::vector<Key> keys;
  for (auto each = entries_.lower_bound(key_of(rank, 0)); each != entries_.lower_bound(key_of(rank + 1, 0)); ++each)
    keys.push_back(each->first);
  return keys;
}

double Connections::round_trip(int rank) {
  // A socket that has measured none reports the largest number, and no socket reports 0.
  if (const double seconds = notes(rank)->on_socket(&Socket::round_trip); seconds > 0 && seconds < kLongestAttempt)
    peers_[rank].round_trip = seconds;
  return peers_[rank].round_trip;
}

// The higher rank dials first, so that usually one socket is made for a pair.
void Connections::connect(std::vector<Place> places, const std::vector<std::string>& interfaces) {
  places_ = std::move(places);
  interfaces_ = interfaces;
  if (std::ranges::any_of(places_, [](const Place& place) { return !place.prefix.empty(); })) slack_ = kProxySlack;
  for (auto& [rank, peer] : peers_) {
    if (!entries_.contains(key_of(rank, 0))) continue;
    peer.routes.set_place(places_[size_t(rank)], interfaces_);
    Entry& entry = entries_.at(key_of(rank, 0));
    if (entry.connection->state() == State::down) want(key_of(rank, 0), entry, rank < rank_ ? 0 : 2 * kHeadStart);
  }
  signal().notify();
}

SharedConnection Connections::add(Key key, const Description& description) {
  const auto connection = std::make_shared<Connection>(slack_);
  entries_[key] = {connection, description};
  return {connection.get(), [connection, key, releases = releases_](Connection*) {
            connection->release();
            releases->add(key);
          }};
}

SharedConnection Connections::open(int rank, const Description& description) {
  const Key key = key_of(rank, 2 * ++peers_[rank].last_number - (rank_ > rank));
  unpark(rank);
  const SharedConnection connection = add(key, description);
  if (peer_of(key).orphaned) connection->orphan();
  want(key, entries_.at(key), 0);
  tend(key, false);
  return connection;
}

Connections::Entry* Connections::find_or_welcome(Key key, const Description& description) {
  if (is_data(key) && !is_own(key) && description.is_valid() && peer_of(key).opened.insert((uint32_t(key) + 1) / 2))
    owner_.welcome(rank_of(key), description, add(key, description));
  const auto found = entries_.find(key);
  return found == entries_.end() ? nullptr : &found->second;
}

// Where both ends have greeted at once, the higher rank's call wins, unless that seems to have reached somebody else.
bool Connections::admit(const Hello& hello, Socket socket) {
  const Key key = key_of(hello.from, hello.number);
  Entry* const entry = peer_of(key).orphaned ? nullptr : find_or_welcome(key, hello.description);
  if (!entry || hello.serial < entry->serial || entry->connection->state() == State::ended) return false;
  if (entry->dial && entry->dial->step() == Dial::Step::greeted && rank_ > hello.from &&
      Deadline::now() - entry->dial->greeted() < kHeadStart + kSomeTrips * round_trip(hello.from))
    return true;
  const Hello answer = authenticator_.answer(hello);
  const iovec from[] = {{const_cast<Hello*>(&answer), sizeof answer}};
  try {
    // After a break of the notes, an outage is the likelier reason.
    const bool outran = (is_data(key) || entry->attached == 0) && entry->wants && entry->attempts &&
                        Deadline::now() - entry->since > kHeadStart;
    routes(hello.from).note_caller(socket.peer_address(), outran);
    if (socket.write(from) != sizeof answer) return true;
  } catch (const Socket::Broken&) {  // The caller has given this attempt up.
    return true;
  }
  entry->serial = hello.serial;
  attach(key, *entry, std::move(socket));
  tend(key, false);
  return true;
}

void Connections::attach(Key key, Entry& entry, Socket socket) {
  unpark(rank_of(key));
  note_descriptor(socket.fd());
  unwant(key, entry);
  entry.attached = Deadline::now();
  entry.events = 0;
  authenticator_.remember(rank_of(key), socket);
  entry.connection->attach(std::move(socket));
}

void Connections::hear(int rank, const Word& word) {
  if (word.kind == Word::Kind::park) return park(rank);
  const Key key = key_of(rank, word.number);
  if (!is_data(key)) return;
  if (word.kind == Word::Kind::call) {
    unpark(rank);
    if (Entry* const entry = find_or_welcome(key, std::bit_cast<Description>(word.value))) {
      want(key, *entry, 0);
      entry->asked = true;
    }
  } else if (const auto found = entries_.find(key); found != entries_.end()) {
    found->second.heard_closed = true;
    if (word.value == Word::kLost)
      found->second.connection->fail();
    else
      found->second.connection->finish(word.value);
  } else if (!is_own(key) && peer_of(key).opened.insert((word.number + 1) / 2)) {  // It has never got here.
    owner_.send(rank, {Word::Kind::close, word.number, 0});
  }
  tend(key, false);
}

void Connections::handle(uint64_t name, uint32_t events) {
  tend(name & ~kName, events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR));
}

double Connections::advance(double now) {
  if (is_short_ && now >= next_parking_) park_some();
  std::vector<Key> due;
  {
    const std::lock_guard lock(releases_->mutex);
    due.swap(releases_->keys);
  }
  if (now >= next_look_) {
    next_look_ = now + kLookAtAll;
    for (auto& [key, entry] : entries_) {
      look(key, entry, now);
      if (is_data(key) && peer_of(key).orphaned) due.push_back(key);
    }
    due.insert(due.end(), wanting_.begin(), wanting_.end());
  }
  const auto next_of = [this](Key key) {
    const Entry& entry = entries_.at(key);
    return entry.dial ? entry.dial->until() : entry.due;
  };
  for (const Key key : wanting_)
    if (next_of(key) <= now) due.push_back(key);
  for (const Key key : due) tend(key, false);
  double next = is_short_ ? std::min(next_look_, next_parking_) : next_look_;
  for (const Key key : wanting_) next = std::min(next, next_of(key));
  return next;
}

// A preamble fills a packet. If it stays away although the small packets before it came, the way loses large ones.
void Connections::look(Key key, Entry& entry, double now) {
  const int retransmissions = entry.connection->look(now);
  if (retransmissions >= kStalled) want(key, entry, 0);
  if (entry.wants && !entry.asked && retransmissions == 0 && entry.connection->state() == State::open)
    unwant(key, entry);
  if (entry.connection->state() != State::greeting) return;
  const double waited = now - entry.attached - kSomeTrips * round_trip(rank_of(key));
  const Routes& routes = peer_of(key).routes;
  if (waited > kFirstAttempt / 2 && routes.has_place()) peer_of(key).black_hole = routes.best().text();
  if (waited > kFirstAttempt * double(1 + std::min<size_t>(entry.attempts, 8))) want(key, entry, 0);
}

void Connections::want(Key key, Entry& entry, double delay) {
  if (std::exchange(entry.wants, true)) return;
  entry.since = Deadline::now();
  entry.due = entry.since + delay;
  wanting_.insert(key);
}

void Connections::unwant(Key key, Entry& entry) {
  if (entry.dial) entry.dial->socket().reset();
  entry.dial.reset();
  entry.wants = entry.asked = false;
  wanting_.erase(key);
}

double Connections::seconds_down(int rank) const {
  const Entry& entry = entries_.at(key_of(rank, 0));
  return entry.wants ? Deadline::now() - entry.since : 0;
}

// Each end says once that it has closed a connection. The end that hears it first takes all that was sent before it
// says so too, so the other knows then that nothing has to be kept.
void Connections::tend(Key key, bool ending) {
  const auto found = entries_.find(key);
  if (found == entries_.end()) return;
  Entry& entry = found->second;
  Connection& connection = *entry.connection;
  const int rank = rank_of(key);
  if (entry.dial) advance_dial(key, entry);
  const uint32_t events = connection.advance(ending) | (is_data(key) ? 0 : EPOLLIN | EPOLLOUT) | EPOLLET;
  const State state = connection.state();
  const int fd = connection.on_socket(&Socket::fd);
  if (fd >= 0 && std::exchange(entry.events, events) != events) epoll_.set(fd, events, kName | key);
  if (state == State::open && !entry.wants) {
    entry.attempts = 0;
    peer_of(key).black_hole.clear();
  }
  const std::optional<uint64_t> total = connection.total();
  if (is_data(key) && (total || state == State::ended) && !std::exchange(entry.closed, true))
    owner_.send(rank, {Word::Kind::close, uint32_t(key), connection.has_failed() ? Word::kLost : total.value_or(0)});
  const Peer& peer = peer_of(key);
  if (peer.parked_at && connection.is_wanted()) unpark(rank);
  if (state == State::ended || peer.orphaned || peer.parked_at || total == 0u) {
    unwant(key, entry);
  } else {
    if (state == State::down) want(key, entry, is_data(key) || !peer.lasting ? kAfterBreak : 0);
    if (entry.wants) dial(key, entry);
  }
  if (!is_data(key))
    owner_.attend(rank);
  else if (state == State::ended && (entry.heard_closed || peer_of(key).orphaned))
    entries_.erase(found);
}

// While a rank is silent, only its connection for notes is dialled, and in short attempts, so that the end of an outage
// shows soon. Otherwise attempts grow, since the queue of a slow line may hold seconds.
void Connections::dial(Key key, Entry& entry) {
  const int rank = rank_of(key);
  const Routes& routes = peer_of(key).routes;
  const double now = Deadline::now(), trips = kSomeTrips * round_trip(rank);
  const bool suspected = owner_.is_suspected(rank);
  if (!routes.has_place() || (is_data(key) && suspected)) {
    entry.since = now;
    entry.due = now + kLookAtAll / 4;
    return entry.dial.reset();
  }
  if (is_data(key) && (routes.is_undialable() || now - entry.since > kHeadStart + trips) &&
      !std::exchange(entry.asked, true))
    owner_.send(rank, {Word::Kind::call, uint32_t(key), std::bit_cast<uint64_t>(entry.description)});
  if (Peer& peer = peer_of(key); !is_data(key) && !peer.lasting && entry.attempts && now > peer.invited_at + kInvite &&
                                 (!entry.dial || now - entry.since > kHeadStart + trips)) {
    peer.invited_at = now;
    owner_.invite(rank);
  }
  if (entry.dial || now < entry.due) return;
  const double rounds = suspected ? 0 : double(entry.attempts / routes.round());
  const auto stream = is_data(key) ? std::optional<size_t>(entry.description.stream) : std::nullopt;
  entry.dial.emplace(routes.route(entry.attempts++, stream),
                     std::min(kFirstAttempt * std::exp2(rounds), kLongestAttempt) + 2 * trips, rank,
                     routes.place().prefix);
  if (const Socket& socket = entry.dial->socket()) {
    note_descriptor(socket.fd());
    epoll_.set(socket.fd(), EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, kName | key);
  }
  advance_dial(key, entry);
}

void Connections::advance_dial(Key key, Entry& entry) {
  Dial& dial = *entry.dial;
  Routes& routes = peer_of(key).routes;
  if (dial.advance(authenticator_) == Dial::Step::connected) {
    entry.connection->suspend();
    Hello hello;
    hello.number = uint32_t(key);
    hello.description = entry.description;
    dial.greet(authenticator_.sign(hello, rank_of(key)));
  }
  if (dial.step() == Dial::Step::answered) {
    routes.note_answer(dial.route());
    owner_.set_starved(false);
    attach(key, entry, std::move(dial.socket()));
  } else if (dial.step() == Dial::Step::failed) {
    routes.note_failure(dial);
    entry.connection->reset_if_suspended();
    if (dial.why() == Dial::Why::starved && entry.description.stream == 0) owner_.set_starved(true);
    if (!is_data(key)) owner_.note_failure(rank_of(key), dial);
    const double rounds = double(entry.attempts / routes.round());
    entry.due = Deadline::now() + std::min(kFirstRetry * std::exp2(rounds), kLongestRetry);
    entry.dial.reset();
  }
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
    if (is_data(key) || entry.connection->state() != State::open) continue;
    entry.connection->suspend();
    entry.connection->reset_if_suspended();
    releases_->add(key);
  }
}

bool Connections::has_delivered(int rank) {
  return std::ranges::all_of(keys_of(rank), [this](Key key) {
    Connection& connection = *entries_.at(key).connection;
    return !connection.total() || connection.unanswered() == 0;
  });
}

uint64_t Connections::carried() {
  uint64_t bytes = 0;
  for (auto& [key, entry] : entries_)
    if (is_data(key)) bytes += entry.connection->carried();
  return bytes;
}

std::string Connections::trouble(int rank) {
  const Peer& peer = peers_[rank];
  if (!peer.black_hole.empty())
    return concat(peer.black_hole, ": small packets get through and large ones do not, as when an MTU is set too high");
  const std::vector<Key> keys = keys_of(rank);
  if (std::ranges::none_of(keys, [this](Key key) { return entries_.at(key).wants; })) return "";
  const std::string troubles = peer.routes.troubles();
  return troubles.empty() && peer.routes.has_place() ? peer.routes.best().text() + ": no answer yet" : troubles;
}

}  // namespace pycoll::tcp

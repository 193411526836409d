#include "network.h"

#include <algorithm>
#include <utility>

namespace simulation {
namespace {

constexpr double kSynTimeout = 1, kLeastTimeout = 0.2;  // Linux doubles both with each retry.

}  // namespace

Network::Network(Clock& clock, Random& random, const Layout& layout, std::function<Fate(int, int)> between_hosts)
    : clock_(clock),
      random_(random),
      layout_(layout),
      between_hosts_(std::move(between_hosts)),
      processes_(size_t(layout.ranks)),
      blocked_(size_t(layout.ranks)) {}

Fate Network::fate(int from, int to) {
  if (layout_.is_near(from, to)) return Fate::pass;
  if (layout_.loss > 0 && random_.chance(layout_.loss)) return Fate::drop;
  return between_hosts_(layout_.host_of(from), layout_.host_of(to));
}

Fate Network::fate(int socket) {
  const Fate way = fate((*this)[socket].rank, (*this)[socket ^ 1].rank);
  return way == Fate::pass ? (*this)[socket].flow : way;
}

double Network::latency(int from, int to) {
  return (layout_.is_near(from, to) ? 20e-6 : layout_.latency) * random_.between(1, 1.2);
}

void Network::schedule(int socket, double delay) {
  Socket& own = (*this)[socket];
  own.due = clock_.now() + delay + latency(own.rank, (*this)[socket ^ 1].rank);
  clock_.at(own.due, *this, socket);
}

void Network::retry(int socket, double first_timeout) {
  schedule(socket, first_timeout * double(1 << std::min((*this)[socket].backoff++, 9)));
}

void Network::notify(int socket) {
  if (Process* const process = processes_[size_t((*this)[socket].rank)]) process->on_socket(socket);
}

void Network::end(int socket, Socket::End how) {
  Socket& own = (*this)[socket];
  if (own.state == Socket::State::gone || own.state == Socket::State::unborn) return;
  if (how != Socket::End::fin) own.state = Socket::State::gone;
  if (own.end == Socket::End::none) own.end = how;
  notify(socket);
}

int Network::connect(int rank, int to) {
  const int socket = int(sockets_.size());
  sockets_.push_back({rank, Socket::State::connecting});
  sockets_.push_back({to, Socket::State::unborn});
  schedule(socket, latency(to, rank));
  return socket;
}

void Network::write(int socket, Message message) {
  Socket& own = (*this)[socket];
  own.unsent.push_back(std::move(message));
  if (own.due == kNever && own.state == Socket::State::open) schedule(socket, 0);
}

// A reset is sent only once.
void Network::abort(int socket) {
  if (std::exchange((*this)[socket].state, Socket::State::gone) == Socket::State::open)
    schedule(socket, 0);
  else
    (*this)[socket].due = kNever;
}

void Network::exit(int rank) {
  processes_[size_t(rank)] = nullptr;
  for (int socket = 0; socket < int(sockets_.size()); ++socket) {
    Socket& own = (*this)[socket];
    if (own.rank != rank || own.state == Socket::State::gone || own.state == Socket::State::unborn) continue;
    if (own.state != Socket::State::open || !own.unread.empty() || (*this)[socket ^ 1].is_window_closed) {
      abort(socket);
    } else {
      own.state = Socket::State::closing;
      if (own.due == kNever) schedule(socket, 0);
    }
  }
}

void Network::open_windows(int rank) {
  for (const int socket : std::exchange(blocked_[size_t(rank)], {}))
    if ((*this)[socket].is_window_closed && fate(socket ^ 1) == Fate::pass) schedule(socket, 0);
}

void Network::send_datagram(int from, int to, const Message& message) {
  if (!layout_.has_udp || layout_.host_of(to) == layout_.nat || layout_.crosses(layout_.proxy, from, to) ||
      fate(from, to) != Fate::pass)
    return;
  datagrams_.push_back({from, to, message});
  clock_.at(clock_.now() + latency(from, to), *this, -int(datagrams_.size()));
}

void Network::fire(int subject) {
  if (subject < 0) {
    const Datagram& datagram = datagrams_[size_t(-subject - 1)];
    if (is_alive(datagram.to)) processes_[size_t(datagram.to)]->on_datagram(datagram.from, datagram.message);
    return;
  }
  Socket& own = (*this)[subject];
  if (own.due != clock_.now()) return;
  own.due = kNever;
  if (own.state == Socket::State::connecting) return shake_hands(subject);
  if (own.state != Socket::State::gone) return transmit(subject);
  if (own.end != Socket::End::reset && fate(subject) == Fate::pass) end(subject ^ 1, Socket::End::reset);
}

void Network::shake_hands(int socket) {
  Socket &own = (*this)[socket], &other = (*this)[socket ^ 1];
  const Fate out = fate(socket);
  if (out == Fate::reset || out == Fate::icmp) return end(socket, Socket::End::refused);
  const bool is_hidden = layout_.host_of(other.rank) == layout_.nat && !layout_.is_near(own.rank, other.rank);
  if (out == Fate::drop || is_hidden || fate(socket ^ 1) != Fate::pass) return retry(socket, kSynTimeout);
  if (!is_alive(other.rank)) return end(socket, Socket::End::refused);
  own.state = other.state = Socket::State::open;
  own.backoff = 0;
  notify(socket);
}

void Network::transmit(int socket) {
  Socket &own = (*this)[socket], &other = (*this)[socket ^ 1];
  const Fate out = fate(socket), back = out == Fate::pass ? fate(socket ^ 1) : Fate::drop;
  const bool is_there = other.state == Socket::State::open;
  if (out == Fate::reset) return end(socket, Socket::End::reset);
  if (!is_there && back == Fate::pass) {
    // A FIN that has already left arrives before the reset that answers these data.
    if (own.state == Socket::State::open && other.state == Socket::State::closing && other.backoff == 0)
      transmit(socket ^ 1);
    return end(socket, Socket::End::reset);
  }
  bool has_news = false;
  if (out == Fate::pass && is_there) {
    const auto blocked = processes_[size_t(other.rank)]->is_reading()
                             ? own.unsent.end()
                             : std::ranges::find(own.unsent, Message::Kind::bulk, &Message::kind);
    has_news = blocked != own.unsent.begin();
    other.has_progressed |= has_news;
    std::move(own.unsent.begin(), blocked, std::back_inserter(other.unread));
    own.unsent.erase(own.unsent.begin(), blocked);
  }
  const bool has_closed = own.state == Socket::State::closing && own.unsent.empty() && out == Fate::pass;
  if (back != Fate::pass) {
    if (own.is_window_closed)
      ++own.probes;
    else
      own.retransmits += std::exchange(own.is_unacknowledged, true);
    retry(socket, kLeastTimeout);
  } else {
    own.has_progressed |= has_news;
    own.is_unacknowledged = false;
    own.retransmits = own.probes = 0;
    own.is_window_closed = !own.unsent.empty();
    if (has_news || !own.is_window_closed) own.backoff = 0;
    if (own.is_window_closed) blocked_[size_t(other.rank)].push_back(socket), retry(socket, kLeastTimeout);
    if (has_closed) own.state = Socket::State::gone;
  }
  if (has_closed)
    end(socket ^ 1, Socket::End::fin);
  else if (has_news)
    notify(socket ^ 1);
  if (back == Fate::reset) end(socket ^ 1, Socket::End::reset);
}

void Network::forget(int host, double share, Fate fate) {
  for (int socket = 0; socket < int(sockets_.size()); socket += 2) {
    Socket &one = (*this)[socket], &other = (*this)[socket + 1];
    if (other.state != Socket::State::unborn && layout_.crosses(host, one.rank, other.rank) && random_.chance(share))
      one.flow = other.flow = fate;
  }
}

void Network::sever(int host, double share, Socket::End how) {
  for (int socket = 0, count = int(sockets_.size()); socket < count; ++socket) {
    Socket& own = (*this)[socket];
    if (own.state == Socket::State::open && layout_.crosses(host, own.rank, (*this)[socket ^ 1].rank) &&
        random_.chance(share))
      end(socket, how);
  }
}

}  // namespace simulation

#include "transport/tcp/tcp.h"

#include <poll.h>
#include <sched.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <cstring>

#include "core/interrupt.h"
#include "core/log.h"

namespace pycoll {
namespace {

constexpr int kSpins = 200;            // looks before the first sleep: what is near comes sooner than a sleeper wakes
constexpr double kGreeting = 4;        // round trips in which connections are made
constexpr double kAgain = 0.005;       // seconds between two looks at what goes to far peers
constexpr double kLookAtPeers = 0.02;  // seconds between two looks around
constexpr double kLastNews = 0.005;    // that a peer whose connection broke gets to be known as dead, or as gone on

// What epoll calls the link's news, and a stream of a channel.
constexpr uint64_t kNews = ~0ull;
struct Name {
  uint64_t channel, sending, place;
  static Name of(uint64_t name) { return {name >> 32, name >> 31 & 1, name & 0x7fffffff}; }
  uint64_t number() const { return channel << 32 | sending << 31 | place; }
};

}  // namespace

TcpTransport::TcpTransport(std::shared_ptr<TcpLink> link, int rank, std::vector<Member> members,
                           std::vector<LinkAddress> addresses, std::shared_ptr<Peers> node, bool crowded,
                           double round_trip)
    : Transport(rank, int(members.size())),
      link_(std::move(link)),
      visits_(link_->visits(addresses[size_t(rank)].inbox)),
      epoll_(visits_->epoll()),
      peers_(*link_, rank, std::move(members), std::move(addresses), std::move(node)),
      spins_(crowded ? 1 : kSpins),
      round_trip_(round_trip),
      channels_(size_t(kTraffics) * size_t(size())) {
  epoll_.add(visits_->fd(), EPOLLIN | EPOLLET, kNews);
  peers_.set_coming([this](int peer) { return coming(peer); });
}

TcpTransport::~TcpTransport() {
  link_->drop(peers_.address(rank()).inbox);
}

Pipeline TcpTransport::pipeline() const {
  return {64 << 10, round_trip_ >= kLongWay ? 64u : 16u};
}

Transport::Ticket TcpTransport::new_ticket(int peer) {
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  transfers_[ticket] = {false, peer};
  return ticket;
}

Transport::Ticket TcpTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  const Ticket ticket = new_ticket(peer);
  tcp::Outgoing& outgoing = channel(peer, traffic).outgoing;
  if (outgoing.streams() == 0)
    connect(peer, traffic);
  else if (channel(peer, traffic).width.streams() > 1)
    look_at_width(peer, traffic);
  outgoing.send(bytes, transfers_[ticket].done);
  outgoing.write();
  return ticket;
}

Transport::Ticket TcpTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  const Ticket ticket = new_ticket(peer);
  tcp::Incoming& incoming = channel(peer, traffic).incoming;
  incoming.want(bytes, transfers_[ticket].done);
  incoming.read();
  return ticket;
}

// Over a short way one connection fills a line.
void TcpTransport::connect(int peer, Traffic traffic) {
  const bool steady = add_stream(peer, traffic), near = round_trip_ < kLongWay;
  const size_t routes = link_->routes_to(peers_.address(peer).rank).size();
  if (near && routes == 1) return;
  Channel& channel = this->channel(peer, traffic);
  channel.outgoing.keep();
  channel.width = near ? tcp::Width::near(routes) : tcp::Width(steady, routes);
  shares_ = true;
  share(peer, traffic);
}

void TcpTransport::share(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const size_t before = channel.outgoing.streams();
  for (size_t have = before; have < channel.width.streams(); ++have) add_stream(peer, traffic);
  channel.outgoing.share();
  if (channel.outgoing.streams() == before) return;
  // They may have nothing to do for a while, and have to say who they are before.
  for (const Deadline moment = Deadline::after(std::max(kAgain, kGreeting * round_trip_)); !moment.passed();) {
    channel.outgoing.write();
    if (!channel.outgoing.greeting()) return;
    poll(kAgain);
  }
}

void TcpTransport::look_at_width(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const double now = Deadline::now();
  if (now - channel.looked < kAgain) return;
  channel.looked = now;
  if (!channel.width.look(channel.outgoing.progress(), round_trip_)) return;
  const size_t before = channel.outgoing.streams();
  share(peer, traffic);
  if (channel.outgoing.streams() == before) return;
  log_info(concat("tcp: ", channel.outgoing.streams(), " connections carry what goes from rank ", rank(), " to rank ",
                  peer, ": half as many sent ", int(channel.width.goodput() * 8e-6),
                  " Mbit/s, as packets were lost over a round trip of ", int(round_trip_ * 1000), " ms"));
}

// True if it does not mind losses.
bool TcpTransport::add_stream(int peer, Traffic traffic) {
  tcp::Outgoing& outgoing = channel(peer, traffic).outgoing;
  const LinkAddress& address = peers_.address(peer);
  tcp::Hello hello = link_->hello_to(address.rank);
  hello.purpose = tcp::Hello::Purpose::data;
  hello.traffic = traffic;
  hello.inbox = address.inbox;
  hello.stream = uint32_t(outgoing.streams());
  const std::vector<TcpLink::Route> routes = link_->routes_to(address.rank);
  const TcpLink::Route& route = routes[outgoing.streams() % routes.size()];
  tcp::Socket socket;
  try {
    socket = tcp::Socket::connect(route.to, route.interface);
  } catch (const tcp::Socket::Broken& error) {
    PYCOLL_CHECK_AS(TransportError, outgoing.streams() || (error.error != EMFILE && error.error != ENFILE),
                    "tcp: it cannot connect to rank ", peer, ": ", error.what());
    if (outgoing.streams() == 0) outgoing.fail(error.what());  // the wait will say so, or that the peer is gone
    return true;
  }
  const bool steady = round_trip_ >= kLongWay && socket.make_far();
  watch(socket, EPOLLOUT, Name{index_of(peer, traffic), 1, outgoing.streams()}.number());
  outgoing.add(std::move(socket), hello);
  return steady;
}

void TcpTransport::watch(const tcp::Socket& socket, uint32_t events, uint64_t name) {
  PYCOLL_CHECK_AS(TransportError, epoll_.add(socket.fd(), events | EPOLLET, name),
                  "tcp: a connection cannot be watched: ", std::strerror(errno));
}

void TcpTransport::take_visits() {
  visits_->quiet();
  for (auto& [hello, socket] : visits_->take()) {
    int peer = 0;
    while (peer < size() && peers_.address(peer).rank != hello.from) ++peer;
    if (peer == size() || hello.stream >= tcp::Width::kMost ||
        channel(peer, hello.traffic).incoming.has(hello.stream)) {
      link_->refuse();
      continue;
    }
    tcp::Incoming& incoming = channel(peer, hello.traffic).incoming;
    watch(socket, EPOLLIN | EPOLLRDHUP, Name{index_of(peer, hello.traffic), 0, incoming.streams()}.number());
    incoming.add(std::move(socket), hello.stream);
    incoming.read();
  }
}

// Moves what can be moved, after at most so many seconds.
void TcpTransport::poll(double seconds) {
  epoll_event events[32];
  const int count = epoll_wait(epoll_.fd(), events, 32, int(std::ceil(seconds * 1000)));
  for (int i = 0; i < count; ++i) {
    const uint64_t name = events[i].data.u64;
    if (name == kNews) {
      take_visits();
      news_ = true;
      continue;
    }
    const Name stream = Name::of(name);
    Channel& channel = channels_[stream.channel];
    const bool ending = events[i].events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR);
    news_ |= ending;  // nothing more comes from who has died
    if (stream.sending) {
      channel.outgoing.ready(stream.place);
      channel.outgoing.write();
    } else {
      channel.incoming.ready(stream.place, ending);
      channel.incoming.read();
    }
  }
}

bool TcpTransport::test(Ticket ticket) {
  if (!transfers_[ticket].done) poll(0);
  if (!transfers_[ticket].done) return false;
  free_.push_back(ticket);
  return true;
}

void TcpTransport::wait(Ticket ticket, Deadline deadline) {
  const Transfer& transfer = transfers_[ticket];
  if (!transfer.done) wait_until([&] { return transfer.done; }, transfer.peer, deadline);
  free_.push_back(ticket);
}

void TcpTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  news_ |= has_lost_;
  for (int i = 0; i < spins_; ++i) {
    if (ready()) return;
    run_progress_hook();
    poll(0);
    if (news_) look_around(ready, peer, deadline);
    sched_yield();  // who is to send may need this core
  }
  auto looked = Deadline::Clock::now();
  while (!ready()) {
    run_progress_hook();
    poll(std::min(shares_ ? kAgain : kLookAtPeers, deadline.left()));
    if (ready()) return;
    if (shares_)
      for (Channel& channel : channels_) channel.outgoing.write();  // what takes long, over another connection
    const auto now = Deadline::Clock::now();
    if (!news_ && now - looked < Deadline::Seconds(kLookAtPeers)) continue;
    looked = now;
    look_around(ready, peer, deadline);
  }
}

void TcpTransport::look_around(const std::function<bool()>& ready, int peer, Deadline deadline) {
  news_ = false;
  has_lost_ = peers_.has_lost();
  PYCOLL_CHECK_AS(TransportError, !link_->starved() || ready(),
                  "tcp: it cannot take connections: too many files are open");
  // Of who has left or ended, all that it sent counts first.
  const auto ready_at_last = [&] {
    if (ready()) return true;
    link_->let_in();
    poll(0);
    return ready();
  };
  peers_.check({peer}, ready_at_last);
  poll_interrupt();
  if (peer != kAnySource) {
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p}) {
      const Channel& of = channel(peer, traffic);
      const char* const why = of.incoming.broken() ? "it ended within a message" : of.outgoing.broken();
      if (!why) continue;
      for (const Deadline moment = Deadline::after(kLastNews + 2 * round_trip_); !moment.passed() && !ready();) {
        poll(kLastNews / 4);
        peers_.check({peer}, ready);
      }
      if (!ready()) peers_.disconnect(peer, why);
    }
  }
  if (deadline.passed() && !ready()) peers_.expire({peer});
}

// Of a peer that has ended: its streams end behind all that it sent. Where none has come, it has sent nothing,
// or what it sent is still on its way through the net.
RemotePeers::Coming TcpTransport::coming(int peer) {
  take_visits();
  const tcp::Incoming &steps = channel(peer, Traffic::collective).incoming,
                      &messages = channel(peer, Traffic::p2p).incoming;
  if (steps.open() || messages.open()) return RemotePeers::Coming::yes;
  return steps.streams() + messages.streams() ? RemotePeers::Coming::no : RemotePeers::Coming::unknown;
}

bool TcpTransport::wait(double seconds) {
  pollfd entry{epoll_.fd(), POLLIN, 0};
  return ::poll(&entry, 1, int(std::ceil(seconds * 1000))) > 0;
}

void TcpTransport::abandon() {
  for (int peer = 0; peer < size(); ++peer)
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p}) channel(peer, traffic) = {};
}

}  // namespace pycoll

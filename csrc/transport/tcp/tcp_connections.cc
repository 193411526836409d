// How the transport makes connections, takes those of its peers, and adds more.
#include <algorithm>
#include <cerrno>
#include <cstring>

#include "core/log.h"
#include "transport/tcp/name.h"
#include "transport/tcp/tcp.h"

namespace pycoll {
namespace {

using tcp::Name;
using Use = tcp::Hello::Use;

constexpr double kGreeting = 4;         // round trips in which connections are made
constexpr double kLookAtFlows = 0.002;  // seconds between two looks at what goes to near peers
constexpr uint32_t kReadable = EPOLLIN | EPOLLRDHUP;

}  // namespace

// Over a short way one connection fills a line. The steps of collectives use the lower rank's both ways, so that
// acknowledgements travel with data. The users' messages do not: who ends with one unread would reset the connection,
// and lose what it has sent itself.
void TcpTransport::connect(int peer, Traffic traffic) {
  const bool near = round_trip_ < kLongWay;
  const size_t routes = link_->routes_to(peers_.address(peer).rank).size();
  if (near && routes == 1) {
    add_stream(peer, traffic, traffic == Traffic::collective && rank() < peer ? Use::two_way : Use::one_way);
    return;
  }
  const bool steady = add_stream(peer, traffic, Use::repeating);
  Channel& channel = this->channel(peer, traffic);
  channel.outgoing.keep();
  channel.width = near ? tcp::Width::near(routes) : tcp::Width(steady, routes);
  shares_ = true;
  share(peer, traffic);
}

void TcpTransport::take_offer(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  if (channel.outgoing.keeps()) return channel.offered.close();
  if (!channel.outgoing.move_to(channel.offered)) return;
  const tcp::Socket socket = std::move(channel.offered);
  const Name name{index_of(peer, traffic), channel.offered_place, 0};
  PYCOLL_CHECK_AS(TransportError, epoll_.change(socket.fd(), kReadable | EPOLLOUT | EPOLLET, name.number()),
                  "tcp: a connection cannot be watched: ", std::strerror(errno));
}

void TcpTransport::look_at_flows(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const double now = Deadline::now();
  if (now - channel.looked < kLookAtFlows || channel.outgoing.keeps()) return;
  channel.looked = now;
  tcp::Flows& flows = channel.flows;
  const size_t count = flows.count(), best = flows.best();
  flows.look(channel.outgoing.backlog(), now);
  if (flows.best() != best)
    log_info(concat("tcp: ", flows.best(), " instead of ", best, " connections carry what goes from rank ", rank(),
                    " to rank ", peer, ": they sent ", int(flows.goodput() * 8e-6), " Mbit/s"));
  if (flows.count() == count) return;
  for (size_t have = channel.outgoing.streams(); have < flows.count(); ++have) add_stream(peer, traffic, Use::added);
  channel.outgoing.spread(flows.count());
}

void TcpTransport::share(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const size_t before = channel.outgoing.streams();
  for (size_t have = before; have < channel.width.streams(); ++have) add_stream(peer, traffic, Use::repeating);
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
bool TcpTransport::add_stream(int peer, Traffic traffic, Use use) {
  tcp::Outgoing& outgoing = channel(peer, traffic).outgoing;
  const LinkAddress& address = peers_.address(peer);
  tcp::Hello hello;
  hello.purpose = tcp::Hello::Purpose::data;
  hello.traffic = traffic;
  hello.inbox = address.inbox;
  hello.stream = uint16_t(outgoing.streams());
  hello.use = use;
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
  if (use != Use::repeating) socket.make_local(route.to);
  tcp::Incoming& incoming = channel(peer, traffic).incoming;
  const Name name{index_of(peer, traffic), use == Use::two_way ? incoming.streams() : Name::kNone, outgoing.streams()};
  watch(socket, use == Use::two_way || use == Use::added ? kReadable | EPOLLOUT : uint32_t(EPOLLOUT), name.number());
  if (use == Use::two_way) incoming.add_way_back(socket.share());
  outgoing.add(std::move(socket), link_->sign(hello, address.rank));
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
    welcome(peer, hello, std::move(socket));
  }
}

void TcpTransport::welcome(int peer, const tcp::Hello& hello, tcp::Socket socket) {
  Channel& channel = this->channel(peer, hello.traffic);
  tcp::Incoming& incoming = channel.incoming;
  try {
    std::byte answer{1};
    const iovec from[] = {{&answer, 1}};
    if (hello.use == Use::added) socket.write(from);
    if (hello.use == Use::two_way) socket.make_local(socket.peer_address());
  } catch (const tcp::Socket::Broken&) {  // reading will tell, after what it has brought
  }
  watch(socket, kReadable, Name{index_of(peer, hello.traffic), incoming.streams(), Name::kNone}.number());
  if (hello.use == Use::two_way) {
    channel.offered = socket.share();
    channel.offered_place = incoming.streams();
  }
  incoming.expect_order(hello.use != Use::repeating);
  incoming.add(std::move(socket), hello.stream);
  incoming.read();
}

}  // namespace pycoll

// How the transport makes connections, takes those of its peers, and adds more.

#include "core/log.h"
#include "transport/tcp/data/name.h"
#include "transport/tcp/data/tcp.h"

namespace pycoll {
namespace {

using tcp::Name;
using Use = tcp::Description::Use;

constexpr double kLookAtFlows = 0.002;  // seconds between two samples of the connections to near peers
// A peer whose round trip is below this share of the longest one does not show the rate of the long link.
constexpr double kFarShare = 1.0 / 3;
constexpr uint32_t kReadable = EPOLLIN | EPOLLRDHUP;

}  // namespace

// On a short path one connection fills the link. Collectives use the lower rank's in both directions, so that
// acknowledgements travel with data. Point-to-point messages do not: a rank that exits with one unread would reset the
// connection, and lose what it has sent itself.
void TcpTransport::connect(int peer, Traffic traffic) {
  const bool near = round_trip_ < kHighRoundTrip;
  const size_t routes = link_->rails(peers_.address(peer).rank);
  if (near && routes == 1) {
    add_stream(peer, traffic, traffic == Traffic::collective && rank() < peer ? Use::two_way : Use::one_way);
    return;
  }
  Channel& channel = this->channel(peer, traffic);
  channel.outgoing.keep();
  channel.width = near ? tcp::Width::near(routes) : far_width(peer, tcp::Socket::can_be_steady());
  if (!near && traffic == Traffic::collective) {
    channel.outgoing.prefer(oldest_tag_);
    if (size() > 2) channel.outgoing.join(window_);
    window_.follow(meter_);
  }
  if (!near && tcp::Socket::reports_send_queue()) channel.outgoing.feed(meter_, kFarShare * round_trip_);
  shares_ = true;
  share(peer, traffic);
}

tcp::Width TcpTransport::far_width(int peer, bool steady) {
  const size_t hosts = size_t(std::max(1, size() / sharers_ - 1));
  return tcp::Width(steady, link_->rails(peers_.address(peer).rank), hosts);
}

void TcpTransport::take_offer(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  if (channel.outgoing.keeps()) return channel.offered.reset();
  if (!channel.outgoing.move_to(channel.offered)) return;
  const Name name{index_of(peer, traffic), channel.offered_place, 0};
  std::exchange(channel.offered, {})->watch(visits_, kReadable | EPOLLOUT, name.number());
}

void TcpTransport::look_at_flows(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const double now = Deadline::now();
  if (now - channel.looked < kLookAtFlows || channel.outgoing.keeps()) return;
  channel.looked = now;
  tcp::Flows& flows = channel.flows;
  const size_t count = flows.count(), best = flows.best();
  flows.update(channel.outgoing.backlog(), now);
  if (flows.best() != best)
    log_info(concat("tcp: ", flows.best(), " instead of ", best, " connections carry what goes from rank ", rank(),
                    " to rank ", peer, ": they sent ", int(flows.goodput() * 8e-6), " Mbit/s"));
  if (flows.count() == count) return;
  for (size_t have = channel.outgoing.streams(); have < flows.count(); ++have) add_stream(peer, traffic, Use::one_way);
  channel.outgoing.spread(flows.count());
}

void TcpTransport::share(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  while (channel.outgoing.streams() < channel.width.streams()) add_stream(peer, traffic, Use::repeating);
  channel.outgoing.share();
}

void TcpTransport::look_at_width(int peer, Traffic traffic) {
  Channel& channel = this->channel(peer, traffic);
  const double now = Deadline::now();
  if (now - channel.looked < kAgain) return;
  channel.looked = now;
  const double round_trip = std::max(round_trip_, channel.outgoing.round_trip());  // The group's is rounded down.
  if (!channel.width.update(channel.outgoing.progress(), round_trip)) return;
  if (channel.width.is_steady() && channel.outgoing.follows_losses()) {
    channel.width = far_width(peer, false);
    return share(peer, traffic);
  }
  const size_t before = channel.outgoing.streams();
  share(peer, traffic);
  if (channel.outgoing.streams() == before) return;
  log_info(concat("tcp: ", channel.outgoing.streams(), " connections carry what goes from rank ", rank(), " to rank ",
                  peer, ": half as many sent ", int(channel.width.goodput() * 8e-6),
                  " Mbit/s, as packets were lost over a round trip of ", int(round_trip * 1000), " ms"));
}

void TcpTransport::add_stream(int peer, Traffic traffic, Use use) {
  Channel& channel = this->channel(peer, traffic);
  const LinkAddress& address = peers_.address(peer);
  const size_t place = channel.outgoing.streams();
  const tcp::SharedConnection connection = link_->open(address.rank, {address.inbox, uint16_t(place), traffic, use});
  if (round_trip_ >= kHighRoundTrip) connection->make_far();
  const Name name{index_of(peer, traffic), use == Use::two_way ? channel.incoming.streams() : Name::kNone, place};
  connection->watch(visits_, use == Use::two_way ? kReadable | EPOLLOUT : uint32_t(EPOLLOUT), name.number());
  if (use == Use::two_way) channel.incoming.add_way_back(connection);
  channel.outgoing.add(connection);
}

void TcpTransport::take_visits() {
  visits_->quiet();
  for (auto& [from, description, connection] : visits_->take()) {
    int peer = 0;
    while (peer < size() && peers_.address(peer).rank != from) ++peer;
    if (peer == size() || description.stream >= tcp::Width::kMost ||
        channel(peer, description.traffic).incoming.has(description.stream))
      link_->acceptor().count_refusal();
    else
      welcome(peer, description, std::move(connection));
  }
  for (const uint64_t name : visits_->take_woken()) move(name, kReadable | EPOLLOUT);
}

void TcpTransport::welcome(int peer, const tcp::Description& description, tcp::SharedConnection connection) {
  Channel& channel = this->channel(peer, description.traffic);
  tcp::Incoming& incoming = channel.incoming;
  const Name name{index_of(peer, description.traffic), incoming.streams(), Name::kNone};
  connection->watch(visits_, kReadable, name.number());
  if (description.use == Use::two_way) {
    channel.offered = connection;
    channel.offered_place = incoming.streams();
  }
  incoming.expect_order(description.use != Use::repeating);
  incoming.add(std::move(connection), description.stream);
  incoming.read();
}

}  // namespace pycoll

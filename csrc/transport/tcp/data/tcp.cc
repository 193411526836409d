#include "transport/tcp/data/tcp.h"

#include <poll.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "kernels/lossless.h"
#include "pattern/many_ranks.h"
#include "transport/tcp/data/name.h"

namespace pycoll {
namespace {

constexpr size_t kBulk = 16 << 10;  // bytes of a message that may fill a line
// A receive of up to this size reads its connection directly, kAsks times between two calls of epoll.
constexpr size_t kAsked = 32 << 10;
constexpr int kAsks = 3;  // Among many ranks on few cores it is one, since the sender can hardly run meanwhile.
constexpr double kShortWay = 300e-6;  // a round trip in seconds below which little data is in flight
// The seconds between two checks for failures. Many ranks on few cores check less often, or would do little else.
constexpr double kLookAtPeers = 0.02, kLookPerRank = 0.0005, kRarestLook = 0.5;
constexpr double kBriefSleep = 0.001;  // epoll counts milliseconds.
constexpr double kLastNews = 0.005;    // seconds to learn that a disconnected peer has died or moved on

// Returns the number of the node's ranks if they are many and share cores, otherwise 0.
int sharers(bool crowded, const Peers* node) {
  return crowded && node && node->size() > pattern::kFewRanks ? node->size() : 0;
}

}  // namespace

TcpTransport::TcpTransport(std::shared_ptr<TcpLink> link, int rank, std::vector<Member> members,
                           std::vector<LinkAddress> addresses, std::shared_ptr<Peers> node, bool crowded,
                           double round_trip)
    : Transport(rank, int(members.size())),
      link_(std::move(link)),
      visits_(link_->visits(addresses[size_t(rank)].inbox)),
      epoll_(visits_->epoll()),
      peers_(*link_, rank, std::move(members), std::move(addresses), node),
      spin_(crowded, sharers(crowded, node.get())),
      asks_(sharers(crowded, node.get()) ? 1 : kAsks),
      sharers_(node ? node->size() : 1),
      round_trip_(round_trip),
      look_(crowded && node ? std::clamp(kLookPerRank * node->size(), kLookAtPeers, kRarestLook) : kLookAtPeers),
      channels_(size_t(kTraffics) * size_t(size())) {
  epoll_.set(visits_->fd(), EPOLLIN | EPOLLET, tcp::Name::kNews);
  visits_->on_progress = [this](uint64_t name, LastTransferTimes moved) {
    const uint64_t channel = tcp::Name::of(name).channel;
    peers_.note_progress(int(channel / kTraffics), Traffic(channel % kTraffics), moved);
  };
  peers_.set_coming([this](int peer) { return coming(peer); });
}

TcpTransport::~TcpTransport() {
  channels_.clear();
  link_->drop(peers_.address(rank()).inbox);
}

// Long segments take fewer system calls, and many short ones keep a long path full.
Pipeline TcpTransport::pipeline_for(double round_trip) {
  if (round_trip < kShortWay) return {256 << 10, 4};
  return {64 << 10, round_trip >= kHighRoundTrip ? 64u : 16u};
}

Transport::Ticket TcpTransport::new_ticket(int peer, tcp::Incoming* from) {
  if (free_.empty()) {
    free_.push_back(transfers_.size());
    transfers_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  transfers_[ticket] = {false, peer, from};
  return ticket;
}

void TcpTransport::complete(Ticket ticket) {
  if (const Transfer& transfer = transfers_[ticket]; transfer.to) transfer.to->reclaim(transfer.lent);
  free_.push_back(ticket);
}

// Encryption does not hide lengths, so values may decide them only if the user insists. The link's speed is that of
// init(), since a measured gain would depend on the values too.
tcp::Coding TcpTransport::coding_of(TypedBytes bytes) const {
  if (!compression_->considers(bytes.size())) return {};
  if (!is_secure() || compression_->is_forced()) return {compression_.get()};
  if (speed().rate >= CompressionPolicy::kFastLink || !kernels::lossless::can_pad(bytes.dtype)) return {};
  return {compression_.get(), bytes.dtype};
}

Transport::Ticket TcpTransport::queue(int peer, TypedBytes bytes, Traffic traffic) {
  const Ticket ticket = new_ticket(peer);
  Channel& channel = this->channel(peer, traffic);
  channel.bulk = bytes.size() >= kBulk;
  if (round_trip_ >= kHighRoundTrip) window_.expect(speed().rate / sharers_, round_trip_, speed().is_lower_bound);
  if (channel.offered) take_offer(peer, traffic);
  if (channel.outgoing.streams() == 0)
    connect(peer, traffic);
  else if (channel.width.streams() > 1)
    look_at_width(peer, traffic);
  else if (channel.bulk)
    look_at_flows(peer, traffic);
  // Membership messages outlast abandon(), so nothing would reclaim their memory.
  if (bytes.size() >= tcp::Connection::kLeastLent && traffic != Traffic::membership) {
    channel.outgoing.lend();
    transfers_[ticket].to = &channel.outgoing;
    transfers_[ticket].lent = bytes;
  }
  if (traffic == Traffic::collective) channel.outgoing.limit_compressed();
  channel.outgoing.send(bytes, transfers_[ticket].done, coding_of(bytes), tag_of(traffic));
  return ticket;
}

Transport::Ticket TcpTransport::post_typed(int peer, TypedBytes bytes, Traffic traffic) {
  const Ticket ticket = queue(peer, bytes, traffic);
  tcp::Outgoing& outgoing = channel(peer, traffic).outgoing;
  std::erase(held_, &outgoing);
  outgoing.write();
  return ticket;
}

// It leaves with the next message to the peer, or when this rank next waits or tests.
Transport::Ticket TcpTransport::post_header(int peer, ConstBytes bytes, Traffic traffic) {
  const Ticket ticket = queue(peer, bytes, traffic);
  tcp::Outgoing& outgoing = channel(peer, traffic).outgoing;
  if (outgoing.keeps())
    outgoing.write();  // what follows is shared out among the streams
  else
    held_.push_back(&outgoing);
  return ticket;
}

void TcpTransport::release_headers() {
  for (; !held_.empty(); held_.pop_back()) held_.back()->write();
}

Transport::Ticket TcpTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  tcp::Incoming& incoming = channel(peer, traffic).incoming;
  const bool is_short = bytes.size() <= kAsked;
  const Ticket ticket = new_ticket(peer, is_short ? &incoming : nullptr);
  incoming.want(bytes, transfers_[ticket].done, tag_of(traffic));
  incoming.read();
  if (is_short && traffic == Traffic::p2p && !transfers_[ticket].done) incoming.delay_acknowledgements();
  return ticket;
}

std::vector<int> TcpTransport::senders() {
  if (!waiting_) poll(0);
  std::vector<int> peers;
  for (int peer = 0; peer < size(); ++peer)
    if (const auto& from = channels_[index_of(peer, Traffic::p2p)]; from && from->incoming.streams())
      peers.push_back(peer);
  return peers;
}

// Handles the ready connections, waiting at most `seconds` for one. Returns true if there was an event.
bool TcpTransport::poll(double seconds) {
  epoll_event events[32];
  if (window_.has_waiting()) seconds = std::min(seconds, window_.poll_seconds());
  const int count = epoll_wait(epoll_.fd(), events, 32, int(std::ceil(seconds * 1000)));
  for (int i = 0; i < count; ++i) {
    if (char wakeups[4096]; events[i].data.u64 == tcp::Name::kNode) {
      [[maybe_unused]] const ssize_t drained = read(node_pipe_, wakeups, sizeof wakeups);
      continue;
    }
    if (events[i].data.u64 != tcp::Name::kNews) {
      move(events[i].data.u64, events[i].events);
      continue;
    }
    take_visits();
    news_ = true;
  }
  if (window_.is_active()) window_.resume(Deadline::now());
  return count > 0;
}

// Handles the epoll events of one connection.
void TcpTransport::move(uint64_t number, uint32_t events) {
  const tcp::Name name = tcp::Name::of(number);
  Channel& channel = *channels_[name.channel];
  const bool ending = events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR);
  if (name.out != tcp::Name::kNone && (ending || events & EPOLLOUT)) {
    if (channel.bulk) look_at_flows(int(name.channel / kTraffics), Traffic(name.channel % kTraffics));
    channel.outgoing.ready(name.out);
    channel.outgoing.write();
  }
  if (name.in != tcp::Name::kNone && (ending || events & EPOLLIN)) {
    channel.incoming.ready(name.in, ending);
    channel.incoming.read();
  }
}

bool TcpTransport::watch_node(Transport& node) {
  node_pipe_ = node.wakeup()->open_pipe();
  epoll_.set(node_pipe_, EPOLLIN, tcp::Name::kNode);
  node_ = node.wakeup();
  return true;
}

void TcpTransport::progress() {
  release_headers();
  if (!waiting_) poll(0);
}

bool TcpTransport::test(Ticket ticket) {
  release_headers();
  const Transfer& transfer = transfers_[ticket];
  if (!transfer.done && transfer.from) transfer.from->try_read();
  if (!transfer.done && !waiting_) poll(0);
  if (!transfer.done) return false;
  complete(ticket);
  return true;
}

void TcpTransport::wait(Ticket ticket, Deadline deadline) {
  const Transfer& transfer = transfers_[ticket];
  const auto done = [&] {
    for (int i = 0; i < asks_ && transfer.from && !transfer.done && !transfer.from->is_deferred(); ++i)
      transfer.from->try_read();
    return transfer.done;
  };
  if (!transfer.done) wait_until(done, transfer.peer, deadline);
  complete(ticket);
}

void TcpTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  struct Waiting {
    bool& flag;
    const bool before = std::exchange(flag, true);
    ~Waiting() { flag = before; }
  } const waiting{waiting_};
  news_ |= has_lost_;
  release_headers();
  if (ready()) return;
  spin_.begin();
  double last_check = Deadline::now();
  for (bool sleeps = expects_long_wait(peer);;) {
    if (sleeps && node_) node_->set_sleep(PipeSleep::operation, true);
    run_progress_hook();
    release_headers();
    const bool is_ready = sleeps && ready();  // The hook may have made it ready.
    const double sleep = std::exchange(sleeps_briefly_, false) ? kBriefSleep : shares_ ? kAgain : look_;
    const bool moved = !is_ready && poll(sleeps ? sleep : 0);
    if (sleeps && node_) node_->set_sleep(PipeSleep::operation, false);
    if (is_ready) return;
    if (sleeps) spin_.woke();
    if (ready()) return;
    const double now = Deadline::now();
    if (sleeps && shares_ && now - repeated_ >= kAgain) {
      repeated_ = now;
      for (const auto& channel : channels_)
        if (channel) channel->outgoing.write();  // This resends late chunks over another connection.
    }
    if (news_ || now - last_check >= look_) {
      last_check = now;
      look_around(ready, peer, deadline);
      if (ready()) return;
    }
    sleeps = expects_long_wait(peer) || !spin_.again(moved);
  }
}

// To spin for the rest of a long chunk would take the core from the program, and is in vain on a slow link.
bool TcpTransport::expects_long_wait(int peer) const {
  if (peer == kAnySource || !(program_computes() || spin_.has_slept_long())) return false;
  const auto& channel = channels_[index_of(peer, Traffic::collective)];
  return channel && channel->incoming.is_deferred();
}

void TcpTransport::look_around(const std::function<bool()>& ready, int peer, Deadline deadline) {
  news_ = false;
  has_lost_ = peers_.has_lost();
  PYCOLL_CHECK_AS(TransportError, !link_->starved() || ready(),
                  "tcp: cannot open or accept connections: too many files are open");
  // All that a departed or dead peer has sent is read before it is reported.
  const auto ready_at_last = [&] {
    if (ready()) return true;
    poll(0);
    return ready();
  };
  peers_.check({peer}, ready_at_last);
  peers_.poll_long_wait();
  if (peer != kAnySource) {
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p}) {
      const Channel& peer_channel = channel(peer, traffic);
      const char* const why =
          peer_channel.incoming.broken() ? "it ended within a message" : peer_channel.outgoing.broken();
      if (!why) continue;
      for (const Deadline grace = Deadline::after(kLastNews + 2 * round_trip_); !grace.passed() && !ready();) {
        poll(kLastNews / 4);
        peers_.check({peer}, ready);
      }
      if (!ready()) peers_.disconnect(peer, why);
    }
  }
  if (peers_.is_overdue(deadline) && !ready()) peers_.expire({peer});
}

// Whether data may still come from a peer that has left or ended. Its connections were accepted before it wrote to
// them, and end only after all its data.
RemotePeers::MessagesInFlight TcpTransport::coming(int peer) {
  take_visits();
  const bool open = channel(peer, Traffic::collective).incoming.open() || channel(peer, Traffic::p2p).incoming.open();
  return open && link_->may_deliver(peers_.address(peer).rank) ? RemotePeers::MessagesInFlight::yes
                                                               : RemotePeers::MessagesInFlight::no;
}

void TcpTransport::prepare() {
  if (node_) node_->set_sleep(PipeSleep::engine, true);
}

bool TcpTransport::wait(double seconds) {
  pollfd entry{epoll_.fd(), POLLIN, 0};
  const bool is_woken = ::poll(&entry, 1, int(std::ceil(seconds * 1000))) > 0;
  if (node_) node_->set_sleep(PipeSleep::engine, false);
  return is_woken;
}

// What has been sent still arrives, unless the group has failed: then it would only stand in the way of the next one.
void TcpTransport::abandon() {
  visits_->abandon();
  held_.clear();
  window_.clear();
  for (int peer = 0; peer < size(); ++peer)
    for (const Traffic traffic : {Traffic::collective, Traffic::p2p}) {
      if (!channels_[index_of(peer, traffic)]) continue;
      if (peers_.has_failed()) channel(peer, traffic).outgoing.discard();
      channel(peer, traffic).outgoing.reclaim_all();
      channel(peer, traffic) = {};
    }
}

}  // namespace pycoll

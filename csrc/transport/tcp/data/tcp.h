// Transport over TCP: between nodes that no MPI joins, or wherever it is asked for.
#pragma once
#include <deque>
#include <vector>

#include "transport/remote_peers.h"
#include "transport/tcp/data/incoming.h"
#include "transport/tcp/data/outgoing.h"
#include "transport/tcp/data/spin.h"
#include "transport/tcp/data/width.h"
#include "transport/tcp/link/tcp_link.h"
#include "transport/transport.h"
#include "transport/wakeup.h"

namespace pycoll {

// The TCP transport of one group. The sender opens connections on first use: one per peer and traffic class, or several
// if the peer is far or flows are rate-limited. Data move while a thread of the communicator waits or polls; the kernel
// buffers what arrives meanwhile.
class TcpTransport final : public Transport, private Wakeup {
 public:
  // Creates the transport of a group whose member i has addresses[i] on the link. `node` is the shared state of this
  // node's ranks, or null. If `crowded`, ranks share cores and must sleep to wait. `round_trip` is the longest that any
  // member has measured.
  TcpTransport(std::shared_ptr<TcpLink> link, int rank, std::vector<Member> members, std::vector<LinkAddress> addresses,
               std::shared_ptr<Peers> node, bool crowded, double round_trip = 0);
  ~TcpTransport() override;

  std::string name() const override { return "tcp"; }
  bool is_secure() const override { return link_->is_secure(); }
  bool forbids_plaintext() const override { return link_->forbids_plaintext(); }
  static Pipeline pipeline_for(double round_trip);
  Pipeline pipeline() const override { return pipeline_for(round_trip_); }
  double round_trip() const override { return round_trip_; }
  uint32_t tags() const override { return kTags; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override { return post_typed(peer, bytes, traffic); }
  Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) override;
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_batched(int peer, ConstBytes bytes, Traffic traffic) override {
    return post_header(peer, bytes, traffic);
  }
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  std::vector<int> senders() override;
  void wait(Ticket ticket, Deadline deadline) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void progress() override;
  bool watch_node(Transport& node) override;
  void abandon() override;
  Peers& peers() override { return peers_; }
  std::shared_ptr<Compressor> compression() const override { return compression_; }
  Wakeup* wakeup() override { return this; }

 private:
  static constexpr double kAgain = 0.005;  // seconds between two checks of the sends to far peers

  // The traffic of one class between this rank and a peer.
  struct Channel {
    Channel() = default;
    Channel(Channel&&) = default;  // and no copies
    Channel& operator=(Channel&&) = default;
    tcp::Incoming incoming;
    tcp::Outgoing outgoing;
    tcp::Width width;   // to a far peer
    tcp::Flows flows;   // to a near one
    double looked = 0;  // when its connections were last sampled
    bool bulk = false;  // the last message sent was long
    // A connection of the peer's that `outgoing` is to move to, and its place in `incoming`.
    tcp::SharedConnection offered;
    size_t offered_place = 0;
  };
  struct Transfer {
    bool done;
    int peer;
    tcp::Incoming* from;          // set only for a short receive
    tcp::Outgoing* to = nullptr;  // set only for a send whose memory is lent
    ConstBytes lent{};
  };

  void prepare() override;
  bool wait(double seconds) override;
  void move() override { poll(0); }
  bool may_be_done(Ticket ticket) const override { return transfers_[ticket].done; }
  void notify() override { visits_->notify(); }
  void shorten_sleep() override { sleeps_briefly_ = true; }

  static size_t index_of(int peer, Traffic traffic) { return size_t(kTraffics) * size_t(peer) + size_t(traffic); }
  Channel& channel(int peer, Traffic traffic) {
    std::unique_ptr<Channel>& channel = channels_[index_of(peer, traffic)];
    if (!channel) channel = std::make_unique<Channel>();
    return *channel;
  }
  Ticket new_ticket(int peer, tcp::Incoming* from = nullptr);
  void complete(Ticket ticket);
  Ticket queue(int peer, TypedBytes bytes, Traffic traffic);
  tcp::Coding coding_of(TypedBytes bytes) const;
  void release_headers();
  tcp::Width far_width(int peer, bool steady);
  void take_offer(int peer, Traffic traffic);
  void connect(int peer, Traffic traffic);
  void share(int peer, Traffic traffic);
  void look_at_width(int peer, Traffic traffic);
  void look_at_flows(int peer, Traffic traffic);
  void add_stream(int peer, Traffic traffic, tcp::Description::Use use);
  void take_visits();
  void welcome(int peer, const tcp::Description& description, tcp::SharedConnection connection);
  void move(uint64_t name, uint32_t events);
  bool poll(double seconds);
  bool expects_long_wait(int peer) const;
  RemotePeers::MessagesInFlight coming(int peer);
  void look_around(const std::function<bool()>& ready, int peer, Deadline deadline);

  const std::shared_ptr<TcpLink> link_;
  const std::shared_ptr<tcp::AcceptQueue> visits_;
  tcp::Epoll& epoll_;
  RemotePeers peers_;
  const std::shared_ptr<Compressor> compression_ = std::make_shared<Compressor>();
  Wakeup* node_ = nullptr;  // peers_ keeps it alive.
  int node_pipe_ = -1;
  tcp::Spin spin_;
  const int asks_;     // direct reads for a short message between two calls of epoll
  const int sharers_;  // the number of ranks that share the host's link
  const double round_trip_;
  const double look_;                               // seconds between two checks for failures
  double repeated_ = 0;                             // when late chunks were last looked for
  bool shares_ = false;                             // messages to some peer go over several connections
  bool has_lost_ = false;                           // A rank was lost while nobody waited for it; the next wait may.
  tcp::SharedWindow window_;                        // for the collectives between far hosts
  std::vector<std::unique_ptr<Channel>> channels_;  // null until it is used
  std::deque<Transfer> transfers_;
  std::vector<Ticket> free_;
  std::vector<tcp::Outgoing*> held_;  // those with a header that waits for its payload
  bool sleeps_briefly_ = false;
  bool waiting_ = false;  // inside wait_until(), which polls for all callers of test()
  bool news_ = false;     // The link has a notification that has not been checked.
};

}  // namespace pycoll

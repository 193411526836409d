// The failure detector of one process, as a state machine without I/O: its owner passes events and the time in, calls
// handle(Tick) at next_deadline(), and carries the actions out.
//
// Silence, resets and refusals can all come from the network, so they lead only to states that a reply undoes. A peer
// has ended only if it says so, if its host shows it, or if a rank that has such proof reports it.
//
//   the socket ends with     and new connections               the peer becomes
//   a FIN                    are refused at its own address    dead; detached after an outage of kMayBeExcluded
//   a FIN                    fail otherwise, as behind a NAT   unreachable after kAfterClose without a reply
//   a FIN, through a proxy   fail                              the same; after kAfterProxyClose if they time out
//   a reset, or never was    fail                              suspected
//
// A connection counts as proxied if its ends see different source ports. A rank whose FINs are lost, as in a reboot,
// is only suspected. A device that forges a FIN, keeps source ports and then refuses connections looks like a death.
//
// Neighbours on different hosts ping each other. A ping from a peer is no reply, so both ends notice a one-way outage.
// The data of the job can delay heartbeats for seconds, as in the queue of a modem. So a peer is not suspected within
// several of the longest recent round trips, nor while data move and its host has not yet acknowledged the ping.
#pragma once
#include <cstdlib>
#include <utility>
#include <vector>

#include "liveness/health.h"
#include "liveness/sockets.h"
#include "liveness/timers.h"

namespace pycoll::liveness {

class Detector {
 public:
  // The path of a heartbeat: `tcp` is the control connection, and `relay` goes from neighbour to neighbour (TLS only).
  enum class Via : uint8_t { tcp, udp, relay };

  // ---- Events
  //
  // The peer is on this host, whose process table says more than heartbeats would.
  struct Local {
    int rank;
  };
  struct Contacted {
    int rank;
  };
  // The peer is a neighbour from now on. One that is starting is not suspected before it has connected.
  struct Monitored {
    int rank;
    bool is_starting = false;
  };
  // An operation is waiting for the peer.
  struct Awaited {
    int rank;
  };
  // The owner has sent a request of its own, which the peer must answer.
  struct Asked {
    int rank;
  };
  // A ping has arrived from the peer, which has been pinging for `waited` seconds.
  struct Ping {
    int rank;
    Via via;
    double waited;
  };
  // A reply has arrived. `is_handshake_slow` means that the control connection is still in its TLS handshake.
  struct Reply {
    int rank;
    Via via = Via::tcp;
    bool is_handshake_slow = false;
  };
  // A sample of the peer's sockets, taken every timers::kSample. `delay` is as in Health. `moved` is when data last
  // moved either way, unless the peer's host has acknowledged the ping. Only a reply then tells a running process from
  // a stopped one.
  struct Sampled {
    int rank;
    double delay;
    double moved = -kNever;
  };
  // The status of the control connection or the sentinel has changed, and all data received over it have been handled.
  struct SocketChanged {
    ConnectionId id;
    SocketStatus status;
    double round_trip = 0;
  };
  // A dial of the control connection has failed. `at_own_address` means that the address is known to be the peer's.
  struct DialFailed {
    int rank;
    DialError error;
    bool at_own_address;
  };
  // This host's process table, or another rank, has proof of the peer's end.
  struct EndReported {
    int rank;
  };
  // The peer closes the link. `went_on` means that it has excluded this rank.
  struct Goodbye {
    int rank;
    bool went_on;
  };
  // The owner has its own reason for a final state, which is not reported to other ranks.
  struct Removed {
    int rank;
    PeerState state;
  };
  // No group of this process waits for the peer any more, or one does again.
  struct Excluded {
    int rank;
    bool is_excluded = true;
  };

  struct Action {
    enum class Kind : uint8_t {
      ping,
      reply,
      check_process,  // Answer with EndReported if the peer's process has ended.
      monitor,        // Make the peer a neighbour.
      report_ends,    // Tell the peer of the ranks in `ended`.
      changed         // The peer has entered or left one of the states from `suspected` on.
    };
    Kind kind;
    int rank;
    Via via = Via::tcp;
    double waited = 0;
    std::vector<int> ended{};
  };

  Detector(int rank, int size, Timeouts timeouts);
  // Makes room for ranks that join.
  void grow(int size) { peers_.resize(size_t(size)); }

  void handle(const Local& event, double now);
  void handle(const Contacted& event, double now);
  void handle(const Monitored& event, double now);
  void handle(const Awaited& event, double now);
  void handle(const Asked& event, double now);
  void handle(const Ping& event, double now);
  void handle(const Reply& event, double now);
  void handle(const Sampled& event, double now);
  void handle(const SocketChanged& event, double now);
  void handle(const DialFailed& event, double now);
  void handle(const EndReported& event, double now);
  void handle(const Goodbye& event, double now);
  void handle(const Removed& event, double now);
  void handle(const Excluded& event, double now);
  void handle(Tick, double now);
  double next_deadline() const { return deadline_; }
  std::vector<Action> take_actions() { return std::exchange(actions_, {}); }

  int size() const { return int(peers_.size()); }
  Health health(int rank, double now) const;
  // Returns all peers that have been contacted.
  const std::vector<int>& met() const { return met_; }
  const std::vector<int>& neighbours() const { return neighbours_; }
  bool is_neighbour(int rank) const { return at(rank).is_neighbour; }
  bool is_excluded(int rank) const { return at(rank).is_excluded; }
  // Whether the peer is proven to have ended, even if it was never contacted.
  bool has_proof_of_end(int rank) const { return at(rank).has_proof; }
  // Whether no peer is suspected or lost.
  bool is_calm() const { return troubled_ == 0; }
  // Whether more than `ranks` are left, and this one hears most of them. Its neighbours serve as the sample.
  bool hears_majority_beyond(int ranks) const;
  // Returns the responsive neighbour that is nearest to the rank, or -1.
  int nearest_neighbour(int rank) const;
  // Returns nearest_neighbour() if it is nearer than this rank, else -1. Every hop gets nearer, so no message circles.
  int next_hop(int rank) const;

 private:
  struct Peer {
    Health health;
    SocketStatus control = SocketStatus::none, sentinel = SocketStatus::none;
    bool is_local = false, is_neighbour = false, is_excluded = false, has_proof = false;
    uint32_t reported_ends = 0;        // how many entries of ended_ it has been told
    double unanswered_since = kNever;  // the time of the oldest ping without a reply
    double pinged = -kNever, pinged_by_tcp = -kNever, pinged_by_relay = -kNever, replied = -kNever;
    double next_heartbeat = 0, disconnected = 0;
    double round_trip = 0, slowest_reply = 0;
    double longest_delay = 0, delayed = -kNever;  // the longest recent queueing delay, and when it was sampled
    double moved = -kNever;                       // when data last moved while a ping was on its way
    double due = kNever;

    bool has(SocketStatus status) const { return control == status || sentinel == status; }
  };

  const Peer& at(int rank) const { return peers_[size_t(rank)]; }
  Peer& at(int rank) { return peers_[size_t(rank)]; }
  Peer& contact(int rank, double now);
  void ping(int rank, double now);
  void update(int rank, double now);
  PeerState judge(const Peer& peer, double now) const;
  void enter(int rank, PeerState state, double now);
  double reply_timeout(const Peer& peer) const;
  double queued_until(const Peer& peer) const;
  double overdue_at(const Peer& peer) const { return peer.unanswered_since + reply_timeout(peer); }
  double silent_since(const Peer& peer) const;
  double suspected_at(const Peer& peer) const;
  double unreachable_at(const Peer& peer) const;
  double next_ping(const Peer& peer) const;
  void note_proof(int rank, double now);
  void schedule(double& timer, double time);
  void gossip(double now);
  void repair_overlay();

  const int rank_;
  const Timeouts timeouts_;
  // Seconds between two pings: to an idle neighbour, to a peer that is waited for, and after one was not answered.
  const double idle_interval_, busy_interval_, retry_interval_;
  std::vector<Peer> peers_;
  std::vector<int> met_, neighbours_, ended_;
  int troubled_ = 0, lost_ = 0;
  double deadline_ = kNever, gossip_due_ = kNever, repair_due_ = kNever;
  double gossiped_ = -kNever, gossip_backoff_ = timers::kFirstGossip;
  std::vector<Action> actions_;
};

}  // namespace pycoll::liveness

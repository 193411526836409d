// Decides when a connection needs a new socket, which end dials, and how it backs off. A state machine without I/O,
// driven like the Detector. Either end may dial, and one that does not get through asks the other to dial back.
#pragma once
#include <cstdlib>
#include <map>
#include <utility>
#include <vector>

#include "liveness/sockets.h"
#include "liveness/timers.h"

namespace pycoll::liveness {

class Reconnect {
 public:
  enum class Phase : uint8_t {
    down,      // It needs a socket.
    greeting,  // It has one, and waits for the peer's first full packet.
    open,
    unused  // It has ended or is parked.
  };
  enum class Dialer : uint8_t { self, peer };

  // ---- Events
  struct Path {
    int rank = -1;
    size_t addresses = 0;  // Nothing is dialed while there are none.
    double round_trip = 0;
    bool is_neighbour = false, is_suspected = false;
    bool is_undialable = false;  // So far only the peer's dials have got through.
  };
  // A connection has been created. `first` is the end that gets a head start in dialing.
  struct Created {
    ConnectionId id;
    Dialer first;
  };
  struct PhaseChanged {
    ConnectionId id;
    Phase phase;
  };
  // Both ends have agreed on a new socket.
  struct Attached {
    ConnectionId id;
    Dialer dialer;
  };
  // The dial has got through, and its TLS handshake has begun.
  struct TlsStarted {
    ConnectionId id;
  };
  struct DialFailed {
    ConnectionId id;
    DialError error;
  };
  // The peer cannot get through, and asks this rank to dial.
  struct DialRequested {
    ConnectionId id;
  };
  // The kernel's counts of unanswered retransmissions and zero-window probes, every timers::kSample.
  struct Sampled {
    ConnectionId id;
    int retransmits, probes;
    bool has_progressed;
  };
  // TLS handshakes of a large job are under way here. A slow dial is then more likely queued than blocked.
  struct Congested {
    bool is_congested;
  };
  struct Destroyed {
    ConnectionId id;
  };

  struct Action {
    enum class Kind : uint8_t {
      dial,  // Answer with Attached or DialFailed.
      cancel_dial,
      request_dial,  // Ask the peer, over the control connection.
      invite         // Ask the peer to dial the control connection, by way of neighbours.
    };
    Kind kind;
    ConnectionId id;
    size_t attempt = 0;  // It selects the address.
    double timeout = 0;
  };

  explicit Reconnect(int rank, double head_start = timers::kHeadStart) : rank_(rank), head_start_(head_start) {}

  void handle(const Path& event, double now);
  void handle(const Created& event, double now);
  void handle(const PhaseChanged& event, double now);
  void handle(const Attached& event, double now);
  void handle(const TlsStarted& event, double) { at(event.id).is_securing = true; }
  void handle(const DialFailed& event, double now);
  void handle(const DialRequested& event, double now);
  void handle(const Sampled& event, double now);
  void handle(const Congested& event, double) { is_congested_ = event.is_congested; }
  void handle(const Destroyed& event, double now);
  void handle(Tick, double now);
  double next_deadline() const { return deadline_; }
  std::vector<Action> take_actions() { return std::exchange(actions_, {}); }

  bool needs_socket(ConnectionId id) const { return at(id).need != DialReason::none; }
  // Whether to refuse a peer's dial in favour of this rank's own, whose hello left `seconds` ago.
  bool prefers_own_dial(int rank, double seconds) const;
  // Whether a dial from the peer suggests that dials to it are blocked.
  bool has_dialed_in_vain(ConnectionId id, double now) const;
  bool loses_large_packets(int rank) const { return peers_.at(rank).loses_large_packets; }
  // Returns the peers whose sockets may be closed if they are idle, those with the oldest sockets first.
  std::vector<int> parkable(double now) const;

 private:
  // Why a connection needs a socket. The first two reasons can go away by themselves.
  enum class DialReason : uint8_t { none, stalled, maybe_forgotten, down };
  struct Entry {
    Phase phase = Phase::down;
    DialReason need = DialReason::none;
    Dialer first = Dialer::self;
    bool is_dialing = false, is_requested = false;  // The latter means that one end has asked the other to dial.
    bool is_securing = false;                       // The latest dial has begun its TLS handshake.
    size_t attempts = 0, timeouts = 0;              // Only the latter make the next dial wait longer.
    double since = 0, due = 0;                      // when the need arose, and when the next dial may begin
    double attached = -kNever, progressed = -kNever, probing_since = kNever;
    double stalled = -kNever;  // when a sample last showed a stall of the current socket
  };
  struct Peer {
    Path path;
    std::map<uint32_t, Entry> entries;
    Dialer dialer = Dialer::self;  // the end that dialed the control connection
    double invited = -kNever, due = kNever;
    bool loses_large_packets = false;

    double round_trips() const { return timers::kRoundTrips * path.round_trip; }
  };

  const Entry& at(ConnectionId id) const { return peers_.at(id.rank).entries.at(id.number); }
  Entry& at(ConnectionId id) { return peers_.at(id.rank).entries.at(id.number); }
  static void require(Entry& entry, DialReason need, double now, double delay = 0);
  void cancel(ConnectionId id, Entry& entry);
  void satisfy(ConnectionId id, Entry& entry);
  void advance(int rank, double now);
  double advance(ConnectionId id, Peer& peer, Entry& entry, double now);
  double ask_to_dial_back(ConnectionId id, Peer& peer, Entry& entry, double now);

  const int rank_;
  const double head_start_;
  std::map<int, Peer> peers_;
  bool is_congested_ = false;
  double deadline_ = kNever;
  std::vector<Action> actions_;
};

}  // namespace pycoll::liveness

// The simulator's counterpart of TcpLink: it connects the real Detector and Reconnect to the simulated network, and
// decides nothing itself.
#pragma once
#include <map>

#include "liveness/detector.h"
#include "liveness/reconnect.h"
#include "network.h"

namespace simulation {

namespace liveness = pycoll::liveness;
using liveness::ConnectionId, liveness::Detector, liveness::Reconnect;

class Link {
 public:
  struct Owner {
    virtual void on_message(int from, const Message& message) = 0;
    virtual void on_health(int rank) = 0;

   protected:
    ~Owner() = default;
  };
  enum class Traffic : uint32_t { control, data, membership };

  Link(Clock& clock, Network& network, Owner& owner, int rank, liveness::Timeouts timeouts);

  void connect(int few);
  void send(int to, Traffic traffic, Message message);
  bool has_sent(int to, Traffic traffic);
  liveness::Health look_at(int rank);
  void give_up(int rank) { detect(Detector::Excluded{rank}); }
  void say_goodbye();
  // Whether the process has no descriptor left.
  void set_starved(bool starved) { starved_ = starved; }
  const Detector& detector() const { return detector_; }

  void on_socket(int socket);
  void on_datagram(int from, const Message& message);
  void tick();
  double next_deadline() const;

 private:
  using Dialer = Reconnect::Dialer;
  using Phase = Reconnect::Phase;
  using Status = liveness::SocketStatus;
  struct Connection {
    int socket = -1, newest = -1;  // The latter is the last socket of the peer's that was admitted.
    Phase phase = Phase::down;
    bool is_suspended = false;
    Status last_break = Status::none, reported = Status::none;
    std::vector<Message> waiting{};  // for a socket
  };
  struct Dial {
    int socket;
    double timeout, until, greeted = kNever;
  };

  template <class Event>
  void detect(const Event& event) {
    detector_.handle(event, clock_.now());
    for (const Detector::Action& action : detector_.take_actions()) carry_out(action);
  }
  template <class Event>
  void decide(const Event& event) {
    reconnect_.handle(event, clock_.now());
    for (const Reconnect::Action& action : reconnect_.take_actions()) carry_out(action);
  }
  void carry_out(const Detector::Action& action);
  void carry_out(const Reconnect::Action& action);
  bool is_final(int rank) const { return detector_.health(rank, 0).is_final(); }
  ConnectionId id_of(int to, Traffic traffic) const;
  Connection& open(ConnectionId id, Dialer first);
  void monitor(const Detector::Monitored& event, Dialer first);
  void update_path(int rank);
  void admit(int socket);
  void advance_dial(ConnectionId id);
  void attach(ConnectionId id, int socket, Dialer dialer);
  void sever(ConnectionId id, Connection& connection);
  void read(ConnectionId id, Connection& connection);
  void tend(ConnectionId id);
  void on_received(int from, Detector::Via via, const Message& message);
  void pass_on(const Message& message);

  Clock& clock_;
  Network& network_;
  Owner& owner_;
  const int rank_;
  Detector detector_;
  Reconnect reconnect_;
  std::map<ConnectionId, Connection> connections_;
  std::map<ConnectionId, Dial> dials_;
  std::vector<int> backlog_;  // of callers that could not be accepted
  std::vector<bool> undialable_;
  double next_sample_ = 0, next_dial_timeout_ = kNever;
  bool starved_ = false;
};

}  // namespace simulation

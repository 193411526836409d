// A model of Linux's TCP and UDP, and of what lies between hosts. It moves whole messages, and reports only what a
// kernel would: data, FINs, resets, refusals, and counts of retransmissions and window probes.
#pragma once
#include <deque>
#include <functional>
#include <memory>
#include <string>

#include "clock.h"

namespace simulation {

struct Message {
  enum class Kind : uint8_t {
    // Of the link.
    hello,
    answer,
    preamble,
    ping,
    reply,
    call,
    invite,
    ended,
    goodbye,
    // Of the program. A bulk message fills the receiver's window.
    failure,
    excluded,
    left,
    question,
    status,
    data,
    bulk,
    letter
  };
  Kind kind;
  int a = 0, b = 0;
  std::shared_ptr<const std::string> bytes{};
};

// What becomes of a packet. An ICMP error fails a dial, but is only a soft error for an established socket.
enum class Fate : uint8_t { pass, drop, reset, icmp };

struct Socket {
  enum class State : uint8_t { unborn, connecting, open, closing, gone };
  enum class End : uint8_t { none, refused, reset, fin };

  int rank;
  State state;
  End end = End::none;
  Fate flow = Fate::pass;  // It is another once a NAT has forgotten the flow.
  std::vector<Message> unsent{}, unread{};
  bool is_unacknowledged = false, is_window_closed = false, has_progressed = false;
  int retransmits = 0, probes = 0, backoff = 0;
  double due = kNever;
  int64_t connection = -1;  // For its process.
};

// The two sockets of a flow are numbered n and n ^ 1.
class Network final : Clock::Target {
 public:
  struct Process {
    virtual void on_socket(int socket) = 0;
    virtual void on_datagram(int from, const Message& message) = 0;
    // Whether it takes bulk data now.
    virtual bool is_reading() const = 0;

   protected:
    ~Process() = default;
  };
  struct Layout {
    int ranks = 0, ranks_per_host = 1;
    double latency = 0, loss = 0;
    bool has_udp = true;
    int nat = -1, proxy = -1;  // The first host takes no dials, and the TCP flows of the second end at a proxy.

    int host_of(int rank) const { return rank / ranks_per_host; }
    int hosts() const { return host_of(ranks - 1) + 1; }
    bool is_near(int rank, int other) const { return host_of(rank) == host_of(other); }
    bool crosses(int host, int rank, int other) const { return (host_of(rank) == host) != (host_of(other) == host); }
  };

  Network(Clock& clock, Random& random, const Layout& layout, std::function<Fate(int from, int to)> between_hosts);

  const Layout& layout() const { return layout_; }
  void start(int rank, Process& process) { processes_[size_t(rank)] = &process; }
  bool is_alive(int rank) const { return processes_[size_t(rank)]; }
  // The kernel closes the sockets of a process that has ended.
  void exit(int rank);

  Socket& operator[](int socket) { return sockets_[size_t(socket)]; }
  int connect(int rank, int to);
  void write(int socket, Message message);
  void abort(int socket);
  void open_windows(int rank);
  void send_datagram(int from, int to, const Message& message);

  // These strike a share of the flows that leave a host.
  void forget(int host, double share, Fate fate);
  void sever(int host, double share, Socket::End how);

 private:
  struct Datagram {
    int from, to;
    Message message;
  };

  void fire(int subject) override;
  void shake_hands(int socket);
  void transmit(int socket);
  void schedule(int socket, double delay);
  void retry(int socket, double first_timeout);
  void end(int socket, Socket::End how);
  void notify(int socket);
  Fate fate(int from, int to);
  Fate fate(int socket);
  double latency(int from, int to);

  Clock& clock_;
  Random& random_;
  const Layout layout_;
  const std::function<Fate(int, int)> between_hosts_;
  std::vector<Process*> processes_;
  std::vector<std::vector<int>> blocked_;  // of each rank: the sockets that wait for its window
  std::deque<Socket> sockets_;
  std::deque<Datagram> datagrams_;
};

}  // namespace simulation

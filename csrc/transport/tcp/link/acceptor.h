// The port of a link. It accepts sockets, reads their hello, and passes on those that prove to come from a rank.
#pragma once
#include <atomic>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "transport/tcp/link/connections.h"
#include "transport/tcp/link/visitors.h"

namespace pycoll::tcp {

class Acceptor {
 public:
  class Owner : public Connections::Owner {
   public:
    // Reports that the rank has authenticated, before its socket is passed to Connections.
    virtual void contact_caller(int rank) = 0;

   protected:
    ~Owner() = default;
  };
  // The parts of the link that it works with. The mutex guards them and the acceptor.
  struct Parts {
    Owner& owner;
    std::mutex& mutex;
    Epoll& epoll;
    Authenticator& authenticator;
    Connections& connections;
  };
  // A TLS client that was turned away. `certificate` is the one that it presented, or "".
  struct Refusal {
    std::string address, reason, sentence, certificate;
  };

  // Listens on one port at each address in `hosts`, where "" stands for all addresses of the machine.
  Acceptor(const std::vector<std::string>& hosts, int rank, Parts link);

  // Returns the listening port. This and the next four methods are thread-safe.
  uint16_t port() const { return port_; }
  // Takes over a socket that a shared port has accepted.
  void adopt(int fd);
  // Returns the refusals since the last call, or the first few of them.
  std::vector<Refusal> take_refusals();
  // Returns the number of sockets and datagrams that brought no valid proof, or none in time.
  uint64_t refused() const { return refused_; }
  void count_refusal() { ++refused_; }

  // Handles an epoll event. Only the link's thread calls these four, the first three with the mutex held.
  void handle(uint64_t epoll_name);
  void expire_visitors();
  bool has_visitors() const { return !visitors_.empty(); }
  bool take_accept_failure() { return std::exchange(accept_failed_, false); }

  // Returns duplicates of the listening sockets, which keep the port open after the link has ended.
  std::vector<Socket> share_listeners() const;
  void close_listeners() { listeners_.clear(); }

 private:
  // Names of epoll events. Their lower half is a listener's index or a visitor's descriptor.
  static constexpr uint64_t kListener = 1ull << 32, kVisitor = 4ull << 32;

  void accept(Socket& listener);
  void take_visitor(Socket socket);
  void greet(int fd);
  void admit_or_refuse(PendingSocket visitor);
  void note_refusal(const PendingSocket& visitor);

  const Parts link_;
  std::vector<Socket> listeners_;
  const uint16_t port_;
  PendingSockets visitors_;
  std::vector<Refusal> refusals_;
  bool accept_failed_ = false;
  std::atomic<uint64_t> refused_{0};
};

}  // namespace pycoll::tcp

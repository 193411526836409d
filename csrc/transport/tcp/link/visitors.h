// Accepted sockets whose hello is not complete yet. Both their time and their number are limited.
#pragma once
#include <list>
#include <optional>
#include <vector>

#include "core/deadline.h"
#include "transport/tcp/link/handshakes.h"
#include "transport/tcp/socket/hello.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

struct PendingSocket {
  static constexpr int kGreeting = 5;  // seconds

  Socket socket;
  std::string address;  // Kept only with TLS, since the system forgets it after a reset.
  std::shared_ptr<Handshake> handshake;
  Deadline until;
  Hello hello{};
  size_t got = 0;  // bytes of the greeting
  bool is_securing() const { return handshake && !handshake->is_over; }
  bool has_greeted() const { return got == sizeof hello; }
};

class PendingSockets {
 public:
  PendingSockets();
  ~PendingSockets();
  PendingSockets(const PendingSockets&) = delete;
  PendingSockets& operator=(const PendingSockets&) = delete;

  void add(Socket socket, double seconds, Handshakes* handshakes, uint64_t name);
  bool empty() const { return all_.empty(); }
  std::vector<int> sockets() const;
  // Reads from the pending socket `fd`, and returns its visitor once the hello is complete or the socket has ended.
  std::optional<PendingSocket> read(int fd);
  // Whether the oldest visitor must be removed, because it has timed out or too many wait.
  bool oldest_must_leave() const;
  // Removes the oldest visitor, after a last read that may complete its hello.
  PendingSocket take_oldest();

 private:
  PendingSocket take(std::list<PendingSocket>::iterator visitor);

  const size_t most_;             // the limit for all links of the process together
  std::list<PendingSocket> all_;  // the oldest first
};

}  // namespace pycoll::tcp

// Connections whose hello has not come whole yet. They get a moment for it, and are few at a time.
#pragma once
#include <list>
#include <optional>
#include <vector>

#include "core/deadline.h"
#include "transport/tcp/link/handshakes.h"
#include "transport/tcp/socket/hello.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

struct Visitor {
  static constexpr int kGreeting = 5;  // seconds

  Socket socket;
  std::string address;  // Only of one that speaks TLS. Once it has reset the socket, the system no longer tells.
  std::shared_ptr<Handshake> handshake;
  Deadline until;
  Hello hello{};
  size_t got = 0;  // bytes of the greeting
  bool is_securing() const { return handshake && !handshake->is_over; }
  bool has_greeted() const { return got == sizeof hello; }
};

class Visitors {
 public:
  Visitors();
  ~Visitors();
  Visitors(const Visitors&) = delete;
  Visitors& operator=(const Visitors&) = delete;

  void add(Socket socket, double seconds, Handshakes* handshakes, uint64_t name);
  bool empty() const { return all_.empty(); }
  std::vector<int> sockets() const;
  // Of one that can be read, by its socket's number: the visitor, once it has greeted or gone.
  std::optional<Visitor> read(int fd);
  // Whether the oldest has to leave, because its time is over or too many wait.
  bool oldest_must_leave() const;
  // With all that has come from it by now, which may be its whole hello.
  Visitor take_oldest();

 private:
  Visitor take(std::list<Visitor>::iterator visitor);

  const size_t most_;       // of all links of the process together
  std::list<Visitor> all_;  // the oldest first
};

}  // namespace pycoll::tcp

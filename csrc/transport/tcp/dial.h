// Connects to several processes at once, each by the first of its addresses that leads there: every machine may have
// the same address for its containers, so whoever answers must prove who it is.
#pragma once
#include <functional>
#include <string>
#include <vector>

#include "core/deadline.h"
#include "transport/tcp/authenticator.h"
#include "transport/tcp/socket.h"

namespace pycoll::tcp {

// Where a rank can be reached.
struct Place {
  std::string name;                // of its host, for people
  std::vector<std::string> hosts;  // addresses, the most promising first
  uint16_t port = 0;
  std::vector<std::string> rails{};    // addresses that data go to at the same time; none: to the one that was reached
  std::vector<std::string> unbound{};  // addresses of its machine at which it does not listen
};

struct Callee {
  int rank;  // of the link
  Place place;
};

// made() gets each connection once the other has answered. Raises TransportError, which names who was not reached, and
// why.
void dial(const std::vector<Callee>& callees, Authenticator& authenticator,
          const std::function<void(int rank, Socket, const Address&)>& made, Deadline deadline);

}  // namespace pycoll::tcp

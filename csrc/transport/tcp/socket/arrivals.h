// What the kernel knows of the packets that have arrived at either end of a socket, whether anybody reads or not.
#pragma once
#include <cstdint>

#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

// All is zero where the kernel knows less.
struct Arrivals {
  struct Direction {
    uint64_t count = 0;  // It grows whenever something new arrives.
    double age = 0;      // seconds since the last packet that could have shown this
  };
  Direction received, sent;
  double delay = 0;  // Seconds that an answer takes through the present queues, if it has to be retransmitted once.
};

Arrivals arrivals_of(const Socket& socket);

}  // namespace pycoll::tcp

// The kernel's counts of the packets that have arrived at either end of a socket, whether or not anybody reads.
#pragma once
#include <cstdint>

#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

// A socket's arrival counters. Fields that the kernel does not report are zero.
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

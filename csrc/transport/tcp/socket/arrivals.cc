#include "transport/tcp/socket/arrivals.h"

#include <linux/tcp.h>
#include <netinet/in.h>

namespace pycoll::tcp {

// Behind a lost packet, only selective acknowledgements show that the next ones arrive, and tcpi_delivered counts them.
// The delay is two round trips and the retransmission timeout of RFC 6298.
Arrivals arrivals_of(const Socket& socket) {
  tcp_info now{};
  socklen_t bytes = sizeof now;
  getsockopt(socket.fd(), IPPROTO_TCP, TCP_INFO, &now, &bytes);
  return {{now.tcpi_bytes_received, now.tcpi_last_data_recv * 1e-3},
          {now.tcpi_bytes_acked + now.tcpi_delivered, now.tcpi_last_ack_recv * 1e-3},
          (3.0 * now.tcpi_rtt + 4.0 * now.tcpi_rttvar) * 1e-6};
}

}  // namespace pycoll::tcp

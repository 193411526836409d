#include "transport/tcp/socket/arrivals.h"

#include <linux/tcp.h>
#include <netinet/in.h>

namespace pycoll::tcp {

// Behind a lost packet, only selective acknowledgements show that the next ones arrive, and tcpi_delivered counts them.
// The delay is two round trips and the retransmission timeout of RFC 6298.
Arrivals arrivals_of(const Socket& socket) {
  tcp_info stats{};
  socklen_t bytes = sizeof stats;
  getsockopt(socket.fd(), IPPROTO_TCP, TCP_INFO, &stats, &bytes);
  return {{stats.tcpi_bytes_received, stats.tcpi_last_data_recv * 1e-3},
          {stats.tcpi_bytes_acked + stats.tcpi_delivered, stats.tcpi_last_ack_recv * 1e-3},
          (3.0 * stats.tcpi_rtt + 4.0 * stats.tcpi_rttvar) * 1e-6};
}

}  // namespace pycoll::tcp

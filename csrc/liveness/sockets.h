// The identities and raw socket states of the connections between two ranks, as the kernel reports them.
#pragma once
#include <compare>
#include <cstdint>

namespace pycoll::liveness {

struct ConnectionId {
  // The control connection carries notes and heartbeats. The sentinel carries nothing: a dying process resets sockets
  // with unread data, just as a firewall does, but always ends this one with a FIN. Other numbers are for data.
  static constexpr uint32_t kControl = 0, kSentinel = UINT32_MAX;

  int rank;
  uint32_t number = kControl;

  bool is_control() const { return number == kControl; }
  bool is_sentinel() const { return number == kSentinel; }
  bool is_data() const { return !is_control() && !is_sentinel(); }
  auto operator<=>(const ConnectionId&) const = default;
};

enum class SocketStatus : uint8_t {
  none,  // There has been no socket, or this end is replacing it.
  open,
  parked,        // It was given up on purpose, to save descriptors.
  reset,         // It has ended with a RST.
  closed,        // It has ended with a FIN, and both ends had seen the same source port.
  proxy_closed,  // It has ended with a FIN, and the ports differed, so a proxy may have sent that.
};

enum class DialError : uint8_t {
  refused,     // The answer was a RST or an ICMP "port unreachable".
  unanswered,  // The SYN timed out.
  mute,        // The socket connected, and the hello timed out.
  dropped,     // The socket connected, and was ended.
  stranger,    // The answer was not the rank's.
  starved,     // This process has no descriptor left.
  other
};

}  // namespace pycoll::liveness

// An IPv4 or IPv6 address with a port.
#pragma once
#include <sys/socket.h>

#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

namespace pycoll::tcp {

class Address {
 public:
  // Parses a numeric host such as "10.0.0.1" or "fe80::1%eth0", but no name. Raises TransportError.
  Address(const std::string& host, uint16_t port);
  Address(const sockaddr_storage& raw, socklen_t bytes) : raw_(raw), bytes_(bytes) {}

  const sockaddr* raw() const { return reinterpret_cast<const sockaddr*>(&raw_); }
  socklen_t bytes() const { return bytes_; }
  int family() const { return raw_.ss_family; }
  uint16_t port() const;
  std::string host() const;
  // Formats the address as "10.0.0.1:4000" or "[fe80::1%eth0]:4000".
  std::string text() const;
  bool operator==(const Address& other) const {
    return bytes_ == other.bytes_ && std::memcmp(&raw_, &other.raw_, bytes_) == 0;
  }

 private:
  sockaddr_storage raw_{};
  socklen_t bytes_ = 0;
};

// Returns the addresses of this machine's active interfaces, the most promising first. Those of containers and virtual
// machines, which may be the same on every machine, come last, and the loopback only if there is no other.
// `interfaces`, such as "eth0,eth1", restricts the choice; InvalidArgument is raised if none of them exists.
std::vector<std::string> own_hosts(const std::string& interfaces);

}  // namespace pycoll::tcp

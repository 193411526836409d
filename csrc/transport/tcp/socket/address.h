// Where a process can be reached: an address of IPv4 or IPv6, and a port.
#pragma once
#include <sys/socket.h>

#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

namespace pycoll::tcp {

class Address {
 public:
  // host: "10.0.0.1", "fe80::1%eth0", no name. Raises TransportError.
  Address(const std::string& host, uint16_t port);
  Address(const sockaddr_storage& raw, socklen_t bytes) : raw_(raw), bytes_(bytes) {}

  const sockaddr* raw() const { return reinterpret_cast<const sockaddr*>(&raw_); }
  socklen_t bytes() const { return bytes_; }
  int family() const { return raw_.ss_family; }
  uint16_t port() const;
  std::string host() const;
  // "10.0.0.1:4000", "[fe80::1%eth0]:4000"
  std::string text() const;
  bool operator==(const Address& other) const {
    return bytes_ == other.bytes_ && std::memcmp(&raw_, &other.raw_, bytes_) == 0;
  }

 private:
  sockaddr_storage raw_{};
  socklen_t bytes_ = 0;
};

// Of this machine's network interfaces that are up, the most promising first: those of containers and virtual machines,
// which every machine may have alike, come last, and the loopback only where there is no other. interfaces: "eth0,eth1"
// for these alone. Raises InvalidArgument if there is none of that name.
std::vector<std::string> own_hosts(const std::string& interfaces);

}  // namespace pycoll::tcp

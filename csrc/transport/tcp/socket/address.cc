#include "transport/tcp/socket/address.h"

#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>

#include <algorithm>
#include <memory>
#include <set>
#include <sstream>

#include "core/error.h"

namespace pycoll::tcp {
namespace {

std::string host_of(const sockaddr* raw, socklen_t bytes) {
  char host[NI_MAXHOST];
  const int error = getnameinfo(raw, bytes, host, sizeof host, nullptr, 0, NI_NUMERICHOST);
  PYCOLL_CHECK_AS(TransportError, error == 0, "tcp: an address has no text: ", gai_strerror(error));
  return host;
}

// Ranks an address, lower being better. Container bridges have the same one on every machine, and a routed host may
// have its address on the loopback interface.
int rank_of(const ifaddrs& entry, const std::string& host) {
  if (entry.ifa_flags & IFF_LOOPBACK) return host.starts_with("127.") || host == "::1" ? 3 : 2;
  for (const char* prefix : {"docker", "br-", "virbr", "veth", "cni", "flannel", "podman", "lxc"})
    if (std::string_view(entry.ifa_name).starts_with(prefix)) return 2;
  // IPv4 comes first. A link-local IPv6 address needs an interface name, which differs on the peer.
  return entry.ifa_addr->sa_family == AF_INET ? 0 : 1;
}

bool is_link_local(const sockaddr* raw) {
  return raw->sa_family == AF_INET6 && IN6_IS_ADDR_LINKLOCAL(&reinterpret_cast<const sockaddr_in6*>(raw)->sin6_addr);
}

std::vector<std::string> split(const std::string& names) {
  std::vector<std::string> parts;
  std::istringstream in(names);
  for (std::string part; std::getline(in, part, ',');) parts.push_back(part);
  return parts;
}

}  // namespace

Address::Address(const std::string& host, uint16_t port) {
  addrinfo wanted{}, *found = nullptr;
  wanted.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV;
  wanted.ai_socktype = SOCK_STREAM;
  const int error = getaddrinfo(host.c_str(), std::to_string(port).c_str(), &wanted, &found);
  PYCOLL_CHECK_AS(TransportError, error == 0, "tcp: got address \"", host, "\": ", gai_strerror(error));
  bytes_ = found->ai_addrlen;
  std::copy_n(reinterpret_cast<const char*>(found->ai_addr), bytes_, reinterpret_cast<char*>(&raw_));
  freeaddrinfo(found);
}

uint16_t Address::port() const {
  return ntohs(family() == AF_INET6 ? reinterpret_cast<const sockaddr_in6&>(raw_).sin6_port
                                    : reinterpret_cast<const sockaddr_in&>(raw_).sin_port);
}

// An IPv4-mapped IPv6 address is returned in its IPv4 form.
std::string Address::host() const {
  const std::string host = host_of(raw(), bytes_);
  return host.starts_with("::ffff:") && host.find('.') != std::string::npos ? host.substr(7) : host;
}

std::string Address::text() const {
  const std::string host = this->host();
  return concat(host.find(':') == std::string::npos ? host : "[" + host + "]", ":", port());
}

std::vector<std::string> own_hosts(const std::string& interfaces) {
  ifaddrs* list = nullptr;
  PYCOLL_CHECK_AS(TransportError, getifaddrs(&list) == 0, "tcp: the network interfaces cannot be listed");
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owned(list, freeifaddrs);
  const std::vector<std::string> wanted = split(interfaces);
  std::vector<std::pair<int, std::string>> found;
  std::set<std::string> names;  // each may have several addresses
  for (const ifaddrs* entry = list; entry; entry = entry->ifa_next) {
    const int family = entry->ifa_addr && (entry->ifa_flags & IFF_UP) ? entry->ifa_addr->sa_family : 0;
    if ((family != AF_INET && family != AF_INET6) || is_link_local(entry->ifa_addr)) continue;
    names.insert(entry->ifa_name);
    const std::string_view label = entry->ifa_name;  // An alias of eth0 is called eth0:1.
    const auto place = std::ranges::find_if(
        wanted, [label](const std::string& name) { return name == label || name == label.substr(0, label.find(':')); });
    if (!wanted.empty() && place == wanted.end()) continue;
    const socklen_t bytes = family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
    const std::string host = host_of(entry->ifa_addr, bytes);
    found.emplace_back(wanted.empty() ? rank_of(*entry, host) : int(place - wanted.begin()), host);
  }
  std::string known;
  for (const std::string& name : names) known += (known.empty() ? "" : ", ") + name;
  PYCOLL_CHECK(!found.empty() || wanted.empty(), "init: no network interface ", interfaces, " is up, wanted one of ",
               known);
  std::stable_sort(found.begin(), found.end(), [](const auto& a, const auto& b) { return a.first < b.first; });
  std::vector<std::string> hosts;
  for (const auto& [rank, host] : found)
    if (hosts.empty() || rank < 3 || !wanted.empty()) hosts.push_back(host);
  if (hosts.empty()) hosts.push_back("127.0.0.1");
  return hosts;
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/datagrams.h"

namespace pycoll::tcp {

Datagrams::Datagrams(const std::vector<std::string>& hosts, uint16_t port) {
  for (const std::string& host : hosts)
    if (Socket socket = Socket::datagrams(host, port)) hearing_.push_back(std::move(socket));
}

std::optional<Hello> Datagrams::next(size_t socket) {
  Hello hello;
  const ssize_t got = recv(hearing_[socket].fd(), &hello, sizeof hello, MSG_DONTWAIT | MSG_TRUNC);
  if (got < 0) return {};
  if (got != sizeof hello) hello.magic = 0;
  return hello;
}

// A datagram that cannot be sent counts as lost.
void Datagrams::send(const Address& to, const Hello& hello) {
  Sender& sender = sending_.try_emplace(hello.to, Sender{to}).first->second;
  if (!sender.socket || sender.to != to) sender = {to, Socket::datagrams_to(to)};
  // The first attempt may only collect the ICMP error of an earlier datagram.
  for (int attempt = 0; sender.socket && attempt < 2; ++attempt)
    if (::send(sender.socket.fd(), &hello, sizeof hello, MSG_DONTWAIT | MSG_NOSIGNAL) >= 0) break;
}

}  // namespace pycoll::tcp

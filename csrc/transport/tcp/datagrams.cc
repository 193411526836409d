#include "transport/tcp/datagrams.h"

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

// One that is not sent is like one that is lost.
void Datagrams::send(const Address& to, const Hello& hello) {
  Socket& socket = sending_[hello.to];
  if (!socket) socket = Socket::datagrams_to(to);
  if (socket) ::send(socket.fd(), &hello, sizeof hello, MSG_DONTWAIT | MSG_NOSIGNAL);
}

}  // namespace pycoll::tcp

#include "transport/tcp/link/datagrams.h"

#include <cerrno>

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
  Sender& sender = sending_.try_emplace(hello.to, Sender{to}).first->second;
  if (!sender.socket || sender.to != to) sender = {to, Socket::datagrams_to(to)};
  if (sender.socket) ::send(sender.socket.fd(), &hello, sizeof hello, MSG_DONTWAIT | MSG_NOSIGNAL);
}

bool Datagrams::was_refused(int rank) {
  const auto sender = sending_.find(rank);
  return sender != sending_.end() && sender->second.socket.error() == ECONNREFUSED;
}

}  // namespace pycoll::tcp

// Signs of life as datagrams. In a connection a lost packet holds up all that follow it, on a busy line for seconds;
// here nothing waits for another. Where datagrams do not get through, the signs in the connections have to do.
#pragma once
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "transport/tcp/socket/hello.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

class Datagrams {
 public:
  // Hears what comes to the port at each of these addresses ("": at any), unless somebody else does.
  Datagrams(const std::vector<std::string>& hosts, uint16_t port);

  // Each is readable when something has come.
  const std::vector<Socket>& sockets() const { return hearing_; }
  // What has come next to one of them. A datagram of another length than a hello's has no magic.
  std::optional<Hello> next(size_t socket);
  // to: the address of rank hello.to.
  void send(const Address& to, const Hello& hello);
  // Frees the descriptor that sending to the rank takes.
  void forget(int rank) { sending_.erase(rank); }

 private:
  struct Sender {
    Address to;
    Socket socket{};
  };

  std::vector<Socket> hearing_;
  std::map<int, Sender> sending_;  // by rank; a socket that is not connected would be one more open port
};

}  // namespace pycoll::tcp

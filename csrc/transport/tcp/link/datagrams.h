// Heartbeats over UDP. Over TCP a lost packet delays all later ones, for seconds on a busy link. Where datagrams do not
// get through, the heartbeats on the TCP connections have to do.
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
  // Binds the port at each of these addresses ("" for all), unless another program has it.
  Datagrams(const std::vector<std::string>& hosts, uint16_t port);

  // Returns the receiving sockets, to be watched for input.
  const std::vector<Socket>& sockets() const { return hearing_; }
  // Receives the next datagram from one socket. One of the wrong length comes back with an invalid magic number.
  std::optional<Hello> next(size_t socket);
  // Sends a heartbeat to `to`, the address of rank hello.to.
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

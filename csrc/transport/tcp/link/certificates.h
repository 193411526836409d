// The certificates of a secure link's ranks: pinning, renewal and expulsion.
#pragma once
#include <map>
#include <string>
#include <vector>

#include "transport/tcp/link/note_stream.h"
#include "transport/tcp/socket/authenticator.h"

namespace pycoll {
class TcpLink;
}

namespace pycoll::tcp {

class RankCertificates {
 public:
  explicit RankCertificates(TcpLink& link) : link_(link) {}

  // Returns the latest certificate of each rank. It is "" for this rank, and for those that are gone.
  std::vector<std::string> all();
  // Returns a number that changes whenever all() has a new certificate.
  uint64_t changes();
  // Takes the certificates that ranks have announced. From the first call on, a rank without one is refused.
  void pin(const std::map<int, PeerCertificate>& announced);
  // Presents this rank's current certificate to the connected ranks.
  void renew();
  // Treats the rank as dead from now on. Its connections are cut, and it gets no new one.
  void expel(int rank);

  // Sends a non-empty message about certificates over the control connection.
  void send_message(int rank, const std::string& message);
  // Returns the messages that have arrived, with their senders. It waits up to `seconds` for the first.
  std::vector<std::pair<int, std::string>> take_messages(double seconds);
  // Takes the next part of a message. The link's thread calls it with the mutex held.
  void receive(int rank, const ControlMessage& word);

 private:
  TcpLink& link_;  // Its mutex guards the rest.
  std::map<int, std::string> partial_messages_;
  std::vector<std::pair<int, std::string>> messages_;
};

}  // namespace pycoll::tcp

// Variable-length messages ("letters") between the ranks of a transport whose group has failed.
#pragma once
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "membership/agreement.h"
#include "transport/transport.h"

namespace pycoll::elastic {

struct MembershipMessage {
  using Kind = MembershipMessageKind;
  int from;
  uint32_t generation;
  Kind kind;
  std::string bytes;
};

class Mailbox {
 public:
  explicit Mailbox(std::shared_ptr<Transport> transport);

  // Sends a letter without blocking. Letters to one rank arrive in order while both live and this one calls next().
  void send(int to, uint32_t generation, MembershipMessage::Kind kind, std::string bytes);
  // Starts receiving from a peer, whose letters wait until then.
  void listen_to(int peer);
  // Whether all letters to the rank have left, so that none depends on further calls of next().
  bool has_sent(int to) const;
  // Waits up to `seconds` for the next letter. It may return nullopt earlier.
  std::optional<MembershipMessage> next(double seconds);

 private:
  struct Header {
    uint32_t generation;
    MembershipMessage::Kind kind;
    uint64_t bytes;
  };
  struct Incoming {
    Header header;
    std::string body;
    Transport::Ticket ticket;
    bool in_body = false, broken = false;
  };
  struct Outgoing {
    int to;
    Header header;
    std::string body;
    Transport::Ticket header_ticket, body_ticket;
    bool header_sent = false, sent = false;
  };

  std::optional<MembershipMessage> take();
  std::optional<MembershipMessage> take_from(int peer);
  void listen(int peer);
  void move_on();

  const std::shared_ptr<Transport> transport_;
  std::map<int, Incoming> incoming_;
  std::list<Outgoing> outgoing_;
  int turn_ = 0;
};

}  // namespace pycoll::elastic

// Letters of any length between the ranks of a transport whose group has failed.
#pragma once
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "membership/agreement.h"
#include "transport/transport.h"

namespace pycoll::elastic {

struct Letter {
  using Kind = LetterKind;
  int from;
  uint32_t generation;
  Kind kind;
  std::string bytes;
};

class Mailbox {
 public:
  explicit Mailbox(std::shared_ptr<Transport> transport);

  // Returns at once; letters to one rank arrive in this order, as long as both live and this one calls next().
  void send(int to, uint32_t generation, Letter::Kind kind, std::string bytes);
  // The letters of a rank wait until this was called for it.
  void listen_to(int peer);
  // True if nothing is on its way to the rank any more that needs next().
  bool has_sent(int to) const;
  // The next letter, which may take so long; none if there is none by then, or earlier.
  std::optional<Letter> next(double seconds);

 private:
  struct Header {
    uint32_t generation;
    Letter::Kind kind;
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

  std::optional<Letter> take();
  std::optional<Letter> take_from(int peer);
  void listen(int peer);
  void move_on();

  const std::shared_ptr<Transport> transport_;
  std::map<int, Incoming> incoming_;
  std::list<Outgoing> outgoing_;
  int turn_ = 0;
};

}  // namespace pycoll::elastic

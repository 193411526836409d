// An algorithm's first messages, sent before all ranks have agreed on the operation to save half a round trip.
#pragma once
#include <vector>

#include "transport/transport.h"

namespace pycoll {

// Messages in the order in which the algorithm sends them.
class EarlySends {
 public:
  struct Message {
    int to;
    TypedBytes bytes;
  };

  void plan(int to, TypedBytes bytes) {
    if (!bytes.empty()) messages_.push_back({to, bytes});
  }
  void drop_if_above(size_t bytes) {
    if (!messages_.empty() && messages_.front().bytes.size() > bytes) messages_.clear();
  }
  void clear() {
    messages_.clear();
    tickets_.clear();
    taken_ = 0;
  }
  const std::vector<Message>& messages() const { return messages_; }
  void sent(Transport::Ticket ticket) { tickets_.push_back(ticket); }

  // Whether the algorithm's next message has already been sent, so that take() returns its ticket.
  bool waits() const { return taken_ < tickets_.size(); }
  const Message& next() const { return messages_[taken_]; }
  Transport::Ticket take() { return tickets_[taken_++]; }

 private:
  std::vector<Message> messages_;
  std::vector<Transport::Ticket> tickets_;
  size_t taken_ = 0;
};

}  // namespace pycoll

// Many ranks as threads, joined by queues that count what is sent. A rank that waits sleeps, so they take little time.
#pragma once
#include <semaphore>
#include <set>

#include "threads.h"

namespace counted {

using namespace pycoll;

struct Sent {
  size_t messages = 0, bytes = 0;
  size_t messages_abroad = 0, bytes_abroad = 0;  // to other nodes
  std::set<int> partners;                        // sent to
};

struct Mailbox {
  std::counting_semaphore<> arrivals{0};
  Sent sent;
  int node = 0;
};

class CountingTransport : public queues::QueueTransport {
 public:
  CountingTransport(std::shared_ptr<queues::Post> post, int rank, std::vector<Mailbox>& boxes, double round_trip)
      : QueueTransport(std::move(post), rank, threads::members(0, int(boxes.size()))),
        boxes_(boxes),
        own_(boxes[size_t(rank)]),
        round_trip_(round_trip) {}

  double round_trip() const override { return round_trip_; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override {
    Mailbox& box = boxes_[size_t(peer)];
    ++own_.sent.messages;
    own_.sent.bytes += bytes.size();
    if (box.node != own_.node) ++own_.sent.messages_abroad, own_.sent.bytes_abroad += bytes.size();
    own_.sent.partners.insert(peer);
    const Ticket ticket = QueueTransport::post_send(peer, bytes, traffic);
    box.arrivals.release();
    return ticket;
  }
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override {
    while (!ready()) {
      if (own_.arrivals.try_acquire_for(std::chrono::milliseconds(200))) continue;
      peers().check({peer}, ready);
      if (deadline.passed() && !ready()) peers().expire({peer});
    }
  }

 private:
  std::vector<Mailbox>& boxes_;
  Mailbox& own_;
  const double round_trip_;
};

class Group {
 public:
  // Nodes have `each` consecutive ranks, the last one what is left.
  explicit Group(int ranks, int each = 1, double round_trip = 0) : boxes_(size_t(ranks)) {
    Options options;
    options.timeout = 120;
    for (int rank = 0; rank < ranks; ++rank) options.node_of.push_back(boxes_[size_t(rank)].node = rank / each);
    const auto post = std::make_shared<queues::Post>();
    for (int rank = 0; rank < ranks; ++rank)
      comms.push_back(std::make_shared<Communicator>(
          nullptr, std::make_shared<CountingTransport>(post, rank, boxes_, round_trip), options));
  }

  int size() const { return int(boxes_.size()); }
  // What each rank has sent since the last call.
  std::vector<Sent> take() {
    std::vector<Sent> all;
    for (Mailbox& box : boxes_) all.push_back(std::exchange(box.sent, {}));
    return all;
  }

 private:
  std::vector<Mailbox> boxes_;

 public:
  std::vector<std::shared_ptr<Communicator>> comms;
};

}  // namespace counted

// Alltoallv of messages whose lengths their receivers do not know: each is preceded by its length, in eight bytes.
#pragma once
#include <algorithm>
#include <vector>

#include "core/error.h"
#include "pattern/rotation.h"
#include "transport/net.h"

namespace pycoll::algo {

class Alltoallv {
 public:
  // `most` is the length of the longest message in bytes. If a peer announces more, run() raises a TransportError whose
  // text begins with `what`.
  Alltoallv(Net& net, size_t most, const char* what)
      : net_(net), most_(most), what_(what), flights_(size_t(net.size())), landed_(size_t(net.size())) {}

  static constexpr int kWindow = 16;  // messages in flight at most, each way
  // Sends outgoing(peer) to every other rank; returns what they sent, by rank.
  template <class Outgoing>
  std::vector<std::vector<std::byte>> run(Outgoing&& outgoing) {
    const int ranks = net_.size();
    for (int first = 1; first < ranks; first += kWindow) {
      const int last = std::min(first + kWindow, ranks);
      for (int distance = first; distance < last; ++distance) begin(distance, outgoing(rotation_.to(distance)));
      for (int distance = first; distance < last; ++distance) receive(distance);
      for (int distance = first; distance < last; ++distance) finish(distance);
    }
    return std::move(landed_);
  }

 private:
  struct Flight {
    uint64_t sent_bytes = 0, received_bytes = 0;
    Transport::Ticket length_received{}, received{}, length_sent{}, sent{};
  };

  void begin(int distance, ConstBytes message) {
    Flight& flight = flights_[size_t(distance)];
    flight.sent_bytes = message.size();
    flight.length_received =
        net_.post_recv(rotation_.from(distance), std::as_writable_bytes(std::span(&flight.received_bytes, 1)));
    flight.length_sent = net_.post_send(rotation_.to(distance), std::as_bytes(std::span(&flight.sent_bytes, 1)));
    if (flight.sent_bytes) flight.sent = net_.post_send(rotation_.to(distance), message);
  }

  void receive(int distance) {
    Flight& flight = flights_[size_t(distance)];
    const int from = rotation_.from(distance);
    net_.wait(flight.length_received);
    if (flight.received_bytes > most_) net_.abandon();
    PYCOLL_CHECK_AS(TransportError, flight.received_bytes <= most_, what_, ": rank ", from, " announced ",
                    flight.received_bytes, " bytes, wanted at most ", most_);
    std::vector<std::byte>& landed = landed_[size_t(from)];
    landed.resize(size_t(flight.received_bytes));
    if (flight.received_bytes) flight.received = net_.post_recv(from, landed);
  }

  void finish(int distance) {
    const Flight& flight = flights_[size_t(distance)];
    if (flight.received_bytes) net_.wait(flight.received);
    net_.wait(flight.length_sent);
    if (flight.sent_bytes) net_.wait(flight.sent);
  }

  Net& net_;
  const pattern::Rotation rotation_{net_.rank(), net_.size()};
  const size_t most_;
  const char* const what_;
  std::vector<Flight> flights_;  // by distance
  std::vector<std::vector<std::byte>> landed_;
};

}  // namespace pycoll::algo

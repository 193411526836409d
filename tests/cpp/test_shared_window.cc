// The window that far peers share, on a simulated link with a queue.
#include <deque>

#include "check.h"
#include "transport/tcp/data/shared_window.h"

using namespace pycoll;

namespace {

constexpr double kRoundTrip = 0.04, kTick = 0.001;
constexpr size_t kChunk = 8 << 10;

struct SimulatedLink {
  double rate, now = 1, free = 0, longest_queue = 0;
  tcp::SharedWindow window = {};
};

class Peer final : public tcp::SharedWindow::Sender {
 public:
  Peer(SimulatedLink& link, size_t bytes) : left(bytes), link_(link) {}

  tcp::Backlog backlog() const override {
    const size_t arrived =
        is_deaf ? 0 : size_t(std::ranges::upper_bound(acknowledged_, link_.now) - acknowledged_.begin());
    return {arrived * kChunk, (acknowledged_.size() - arrived) * kChunk};
  }
  void write() override {
    for (; left && link_.window.admit(*this, kChunk, link_.now); left -= kChunk) {
      link_.free = std::max(link_.free, link_.now) + kChunk / link_.rate;
      link_.longest_queue = std::max(link_.longest_queue, link_.free - link_.now);
      acknowledged_.push_back(link_.free + kRoundTrip);
    }
  }

  size_t left;
  bool is_deaf = false;

 private:
  SimulatedLink& link_;
  std::vector<double> acknowledged_;
};

// Returns the seconds until the link has carried everything.
double send_all(SimulatedLink& link, std::deque<Peer>& peers) {
  const double begin = link.now;
  link.window.expect(2e6, kRoundTrip);
  for (Peer& peer : peers) peer.write();
  for (; link.window.has_waiting(); link.window.resume(link.now += kTick)) CHECK(link.now < begin + 100);
  for (const Peer& peer : peers) CHECK(peer.left == 0);
  return link.free - begin;
}

std::deque<Peer> peers_of(SimulatedLink& link, int count, size_t bytes) {
  std::deque<Peer> peers;
  for (int i = 0; i < count; ++i) peers.emplace_back(link, bytes);
  return peers;
}

}  // namespace

TEST("shared window: many peers fill a slow link, and keep its queue short") {
  SimulatedLink link{2.5e6};
  auto peers = peers_of(link, 7, 128 << 10);
  const double seconds = send_all(link, peers);
  CHECK(seconds < 1.05 * 7 * (128 << 10) / link.rate, seconds);
  CHECK(link.longest_queue < 2.5 * kRoundTrip, link.longest_queue);
}

TEST("shared window: it grows on a link that is much faster than expected") {
  SimulatedLink link{125e6};
  auto peers = peers_of(link, 128, 512 << 10);
  const double seconds = send_all(link, peers);
  CHECK(seconds < (64 << 20) / link.rate + 8 * kRoundTrip, seconds);
}

TEST("shared window: a fast link is left to TCP") {
  SimulatedLink link{125e6};
  link.window.expect(link.rate, kRoundTrip);
  for (Peer& peer : peers_of(link, 7, 4 << 20)) peer.write();
  CHECK(!link.window.has_waiting());
}

TEST("shared window: a link that may be fast is limited only once it has proved slow") {
  for (const double rate : {2.5e6, 125e6}) {
    SimulatedLink link{rate};
    link.window.expect(2e6, kRoundTrip, true);
    auto peers = peers_of(link, 7, 0);
    for (int burst = 0; burst < 6; ++burst) {
      link.now += kTick;
      for (Peer& peer : peers) peer.left = 64 << 10, peer.write(), link.now += 3 * kTick;
      if (burst == 0 || burst == 5) CHECK(link.window.has_waiting() == (burst == 5 && rate < 1e7), burst, " at ", rate);
      while (link.window.is_active() || link.now < link.free + kRoundTrip) link.window.resume(link.now += kTick);
    }
  }
}

TEST("shared window: it shrinks below a lower bound once the meter has found the link full") {
  SimulatedLink link{5e5};
  RateMeter meter;
  meter.give(500'000, kRoundTrip, 0);
  meter.arrive(500'000, 0.5, 1 + kRoundTrip);
  link.window.follow(meter);
  link.window.expect(2e7, kRoundTrip, true);
  for (Peer& peer : peers_of(link, 7, 64 << 10)) peer.write();
  CHECK(link.longest_queue < 0.2, link.longest_queue);
}

TEST("shared window: on a metered link it is paced, also where it is too large to limit anything") {
  for (const double rate : {2e6, 2e7}) {
    SimulatedLink link{rate};
    RateMeter meter;
    meter.give(uint64_t(rate), kRoundTrip, 0);
    meter.arrive(uint64_t(rate), 0.5, 1 + kRoundTrip);
    link.window.follow(meter);
    link.window.expect(2e6, kRoundTrip, true);
    const size_t bytes = size_t(rate * kRoundTrip / 4) / kChunk * kChunk;  // All seven take 1.75 round trips.
    auto peers = peers_of(link, 7, bytes);
    const double begin = link.now;
    for (Peer& peer : peers) peer.write();
    while (link.window.has_waiting()) link.window.resume(link.now += kTick);
    // The first burst, and a fifth of the rest, have to queue.
    CHECK(link.longest_queue < 0.75 * kRoundTrip, link.longest_queue, " at ", rate);
    CHECK(link.free - begin < 1.05 * 7 * double(bytes) / rate, link.free - begin, " at ", rate);
  }
}

TEST("shared window: a single peer is left to TCP") {
  SimulatedLink link{2.5e6};
  link.window.expect(2e6, kRoundTrip);
  Peer peer(link, 8 << 20);
  peer.write();
  CHECK(peer.left == 0);
}

TEST("shared window: a peer that takes nothing holds up the others only for a moment") {
  SimulatedLink link{2.5e6};
  auto peers = peers_of(link, 3, 256 << 10);
  peers.front().is_deaf = true;
  const double seconds = send_all(link, peers);
  CHECK(seconds < 3 * (256 << 10) / link.rate + 6 * kRoundTrip, seconds);
}

// Chooses the number of connections to a far peer, or to one that is reached by several interfaces.
//
// Most congestion controls take a lost packet for a full link: the connection halves its speed, and recovers slowly
// over a long path. At a loss rate p it sends sqrt(3/2p) packets a round trip (Mathis and others 1997, "The macroscopic
// behavior of the TCP congestion avoidance algorithm"), however fast the link is. So connections are added until they
// fill it, which shows as a longer round trip or, where the queue is short, as many losses.
#pragma once
#include <algorithm>
#include <cstddef>

#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

class Width {
 public:
  static constexpr size_t kMost = 64;

  Width() = default;
  // Chooses the initial number for a far peer. If `steady`, losses do not slow connections down, and a few will do.
  // They share `routes` routes, and this host's link also carries the connections to `hosts` other hosts.
  explicit Width(bool steady, size_t routes = 1, size_t hosts = 1)
      : streams_(std::min(kMost, (steady ? kFew : std::max(kFew, kFirstOnLine / hosts)) * routes)),
        most_(steady ? streams_ : kMost),
        steady_(steady) {}
  // Returns the width for a near peer: one connection per route.
  static Width near(size_t routes) {
    Width width;
    width.streams_ = width.most_ = std::min(kMost, routes);
    return width;
  }

  size_t streams() const { return streams_; }
  bool is_steady() const { return steady_; }
  // Returns the last measured rate of all connections in bytes per second, or 0.
  double goodput() const { return goodput_; }

  // Takes a sample; call it periodically while sending. `all` sums up the streams, and `shortest` is the idle round
  // trip. Returns true if a measurement has ended, which may have doubled the streams.
  bool update(const Progress& all, double shortest) {
    round_trips_ += all.round_trip;
    ++looks_;
    const double busy = all.busy - before_.busy;
    if (busy < std::max(kLeast, kRoundTrips * shortest)) return false;
    // Both are less if a stream has broken.
    const double arrived = std::max(0.0, double(all.arrived) - double(before_.arrived));
    const double repeated = double(all.repeated) - double(before_.repeated);
    const bool full = round_trips_ > kQueued * shortest * looks_ || repeated * kPacket > kOverflowing * arrived;
    goodput_ = arrived / busy;
    before_ = all;
    round_trips_ = looks_ = 0;
    if (repeated > 0 && !full) streams_ = std::min(2 * streams_, most_);
    return true;
  }

 private:
  static constexpr size_t kFew = 2, kFirstOnLine = 8;       // connections to a peer, and to all hosts together
  static constexpr double kLeast = 0.25, kRoundTrips = 10;  // seconds, or round trips, between two decisions
  static constexpr double kQueued = 1.25;  // A round trip this many times the shortest means a full link.
  // The link also counts as full if this share of the packets is lost. A connection then has seven in flight, and
  // further ones would leave each too few to notice a loss before its timeout.
  static constexpr double kOverflowing = 0.03, kPacket = 1448;

  size_t streams_ = 1, most_ = 1;
  bool steady_ = false;
  Progress before_;
  double goodput_ = 0, round_trips_ = 0, looks_ = 0;
};

}  // namespace pycoll::tcp

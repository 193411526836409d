// How many connections share what goes to a far peer, or to one that is reached by several interfaces.
//
// Most systems take a lost packet for a full line: the connection halves its speed, and over a long way it takes long
// to get it back. At a loss of p it sends sqrt(3/2p) packets a round trip (Mathis and others 1997, "The macroscopic
// behavior of the TCP congestion avoidance algorithm"), however fast the line is. So there are more of them, until
// together they fill it, which shows in a longer round trip: packets queue before it. Where the queue is too short for
// that, it shows in many losses.
#pragma once
#include <algorithm>
#include <cstddef>

#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

class Width {
 public:
  static constexpr size_t kMost = 64;

  Width() = default;
  // steady: the connections' speed does not follow losses, and a few will do. routes: that they share.
  // hosts: the other ones, whose connections pass this host's line too.
  explicit Width(bool steady, size_t routes = 1, size_t hosts = 1)
      : streams_(std::min(kMost, (steady ? kFew : std::max(kFew, kFirstOnLine / hosts)) * routes)),
        most_(steady ? streams_ : kMost),
        steady_(steady) {}
  // Near peers: one a route.
  static Width near(size_t routes) {
    Width width;
    width.streams_ = width.most_ = std::min(kMost, routes);
    return width;
  }

  size_t streams() const { return streams_; }
  bool is_steady() const { return steady_; }
  // Bytes a second that they sent together, when last measured; 0 before that.
  double goodput() const { return goodput_; }

  // Asked now and then while there is something to send. all: what the streams have done, and their mean round trip;
  // shortest: that of an idle line. True if it has measured again, and perhaps doubled the streams.
  bool look(const Progress& all, double shortest) {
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
  static constexpr double kQueued = 1.25;                   // times the shortest round trip: the line is full
  // So it is if this share of the packets is lost. A connection then has seven in flight, and further ones would leave
  // each too few to notice a loss before its timeout.
  static constexpr double kOverflowing = 0.03, kPacket = 1448;

  size_t streams_ = 1, most_ = 1;
  bool steady_ = false;
  Progress before_;
  double goodput_ = 0, round_trips_ = 0, looks_ = 0;
};

}  // namespace pycoll::tcp

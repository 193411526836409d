// One congestion window for what a rank sends to all its far peers, as in the congestion manager of RFC 3124.
//
// Each connection on its own believes that it has the link to itself. Together they would release several times what
// the link and its queue hold, and the packets that are lost at the end of a message cost a timeout. So the bytes that
// have not arrived are limited to what the link carries in a few round trips. A single peer is left to TCP.
// A window that leaves at once can still overflow the queue, so it is paced where the link's rate has been metered.
#pragma once
#include <algorithm>
#include <cstdint>
#include <deque>
#include <vector>

#include "transport/rate_meter.h"
#include "transport/tcp/data/flows.h"

namespace pycoll::tcp {

// The window shared by a rank's senders. It reads no clock and no socket, so tests can drive it. Times are in seconds.
class SharedWindow {
 public:
  class Sender {
   public:
    virtual Backlog backlog() const = 0;
    // Returns the round trip to the peer without queueing, or 0 if unknown.
    virtual double round_trip() const { return 0; }
    // Asks admit() for each chunk that it could send now.
    virtual void write() = 0;

   protected:
    ~Sender() = default;
  };

  // Sets the expected rate of the link in bytes per second, and its round trip. The window grows if the link is faster.
  void expect(double rate, double round_trip, bool is_lower_bound = false);
  // Uses the rate at which the meter has found the link full in place of a lower bound.
  void follow(const RateMeter& meter) { meter_ = &meter; }

  // Whether the sender may send `bytes` now. If not, resume() gives it its turn.
  bool admit(Sender& sender, size_t bytes, double now);
  bool has_waiting() const { return !waiting_.empty(); }
  // Whether resume() has something to do.
  bool is_active() const { return has_waiting() || timed_ > 0; }
  void resume(double now);
  // Returns the interval at which to call resume() while senders wait, since no event reports acknowledgements.
  double poll_seconds() const { return std::clamp(round_trip_ / 8, 0.001, 0.005); }
  // Returns how long a chunk may take behind the bytes of the other senders, without being lost.
  double delay(double now) const;
  // Forgets all senders.
  void clear();

 private:
  struct Account {
    Sender* sender;
    uint64_t arrived, waiting;  // as in Backlog
    double moved;               // when bytes last arrived
  };
  void lengthen(double round_trip);
  void refresh(double now);
  bool is_open() const;
  bool has_room(const Sender& sender, double now) const;

  std::vector<Account> accounts_;  // one for each sender with bytes in flight
  std::deque<Sender*> waiting_;
  const RateMeter* meter_ = nullptr;
  double expected_ = 0;
  bool is_metered_ = false;             // The meter's rate replaces `expected_`.
  double round_trip_ = 0, target_ = 0;  // The window is to arrive within `target_`.
  double least_ = 0, window_ = 0, in_flight_ = 0, refreshed_ = 0;
  double next_release_ = 0;  // when the next paced chunk may leave
  int trials_ = 0;           // samples until the window limits anything
  // The bytes in flight when the window filled at `filled_`, of which `delivered_` have arrived; 0 if nothing is timed.
  double timed_ = 0, delivered_ = 0, filled_ = 0;
};

}  // namespace pycoll::tcp

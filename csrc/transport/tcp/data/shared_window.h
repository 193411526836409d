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

// It reads no clock and no socket, so tests can drive it. Times are in seconds.
class SharedWindow {
 public:
  class Sender {
   public:
    virtual Backlog backlog() const = 0;
    // Seconds to its peer and back, without queues; 0 if it does not know.
    virtual double round_trip() const { return 0; }
    // Asks admit() for each chunk that it could send now.
    virtual void write() = 0;

   protected:
    ~Sender() = default;
  };

  // rate: bytes a second that this rank expects of the link. If it gets more, the window grows.
  void expect(double rate, double round_trip, bool is_lower_bound = false);
  // From now on, the rate at which the meter has found the link full replaces a lower bound.
  void follow(const RateMeter& meter) { meter_ = &meter; }

  // Whether the sender may send so many bytes now. If not, resume() gives it its turn.
  bool admit(Sender& sender, size_t bytes, double now);
  bool has_waiting() const { return !waiting_.empty(); }
  // Whether resume() has something to do.
  bool is_active() const { return has_waiting() || timed_ > 0; }
  void resume(double now);
  // No event tells that bytes have arrived, so resume() is due this often while senders wait.
  double poll_seconds() const { return std::clamp(round_trip_ / 8, 0.001, 0.005); }
  // How long a chunk may take behind the bytes of the other senders, without being lost.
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

  std::vector<Account> accounts_;  // of the senders with bytes in flight
  std::deque<Sender*> waiting_;
  const RateMeter* meter_ = nullptr;
  double expected_ = 0;
  bool is_metered_ = false;             // The meter's rate replaces that.
  double round_trip_ = 0, target_ = 0;  // The window is to arrive within `target_`.
  double least_ = 0, window_ = 0, in_flight_ = 0, refreshed_ = 0;
  double next_release_ = 0;  // of a paced chunk
  int trials_ = 0;           // samples until the window limits anything
  // Since the window became full at `filled_`, `delivered_` of these bytes have arrived. 0 bytes: nothing is timed.
  double timed_ = 0, delivered_ = 0, filled_ = 0;
};

}  // namespace pycoll::tcp

// A stream of bytes each way between two processes, which outlives the sockets that carry it. Each end keeps what the
// other's system has not acknowledged. On a new socket both say how much they have received, and send the rest again.
//
// Its user writes and reads as with a socket, which is merely not ready while there is none. The link's thread brings
// the sockets (connections.h), so a sender that has gone on to compute is not needed for it.
#pragma once
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>

#include "liveness/timers.h"
#include "transport/tcp/link/replay_buffer.h"
#include "transport/tcp/link/sent_bytes.h"
#include "transport/tcp/link/visits.h"
#include "transport/tcp/socket/socket.h"

namespace pycoll::tcp {

// The first bytes that each end sends on a socket. See docs/internals/wire.md.
struct Preamble {
  uint64_t received;  // bytes of the stream, over all earlier sockets
  uint64_t padding;   // bytes that follow and mean nothing
};

// The combined samples of all connections with one peer. The times are as Deadline::now().
struct PeerSamples {
  double moved = 0;          // when data last arrived, at either end
  double delayed_until = 0;  // An answer to what is sent now may take until then.
  bool is_blind = false;     // What counts as acknowledged may not have reached the peer's host.
};

class Connection {
 public:
  enum class State {
    down,       // It needs a socket.
    greeting,   // It has one, and waits for the other's preamble.
    replaying,  // It sends again what an earlier socket has lost.
    open,
    ended
  };
  // How the last socket that carried the stream has ended. A process that ends closes its sockets, or resets those that
  // it has not read to the end; so may whatever lies between.
  enum class Break { none, closed, reset, other };
  // Whether write() may go on using the caller's memory. lent: parts of kLeastLent bytes or more, until reclaim().
  enum class Memory { transient, lent };
  // Copying fewer bytes than these costs less than asking the system what has arrived.
  static constexpr size_t kLeastLent = 16 << 10;

  // Creates a stream that keeps `slack` bytes beyond their acknowledgement, which may have come from a proxy.
  explicit Connection(size_t slack = 0) : slack_(slack) {}

  // ---- For its user.

  // Writes or reads like Socket. They raise SocketError only once the stream has ended; read() returns 0 at an orderly
  // end.
  std::optional<size_t> write(std::span<const iovec> from, Memory memory = Memory::transient);
  std::optional<size_t> read(std::span<const iovec> to);
  // Defers the wakeup after a short read until `due` more bytes, which the peer has begun to send, have arrived.
  // Returns false if they are too few to be worth a system call, so that every packet still wakes the user.
  bool defer_wakeup(size_t due);
  void wake_for_any_byte();
  // Takes back that memory, or all that was lent. What has not arrived of it by now is copied.
  void reclaim(ConstBytes memory);
  void reclaim_all();
  // Routes the events of its sockets, and notice that it is ready again or has ended, to that epoll under `name`.
  // Raises TransportError.
  void watch(std::shared_ptr<AcceptQueue> visits, uint32_t events, uint64_t name);
  // Returns the bytes that were written and are not yet acknowledged.
  size_t unanswered();
  // Returns the bytes written and read so far.
  uint64_t carried();
  // These apply Socket's settings of the same names to the current socket and all later ones.
  void make_far();
  void limit_unsent(size_t bytes);
  // Calls a method of the socket, which answers with zeros while there is none.
  template <class Method>
  auto on_socket(Method method) {
    const std::lock_guard lock(mutex_);
    return (socket_.*method)();
  }
  // Gives up the delivery of what was written.
  void discard();
  // Ends the user's writes and reads. If memory is still lent, a socket that breaks from now on fails the stream.
  void release();

  // ---- For the link's thread.

  State state() const;
  Break last_break() const;
  // Suspends the stream before the other end is asked for a new socket. That end may then drop the old one at any
  // moment, with bytes that its system has just acknowledged, so from now on nothing more is written or forgotten.
  void suspend();
  // Resets a suspended socket after a failed dial, which tells the other end that it has to dial.
  void reset_if_suspended();
  // Prepares for closing the socket on purpose; no new one is needed until is_wanted(). The first write() without a
  // socket calls `wanted`.
  void park(std::function<void()> wanted);
  // Asks the other end to drop the socket. It can tell by the socket itself that this end is suspended.
  void give_up_socket();
  // Marks what has been written so far as not worth a new socket until more is written.
  void excuse_unanswered();
  // Whether a parked connection has no socket, and something to send.
  bool is_wanted() const;
  // Continues the stream over a socket on which both ends have agreed.
  void attach(Socket socket);
  // Advances without blocking. Returns the epoll events to wait for. `ending` means that the socket may have broken.
  uint32_t advance(bool ending);
  // Makes update() add its samples to `samples`.
  void report_to(PeerSamples& samples);
  // The retransmission state that update() returns, after it has dropped acknowledged bytes and reported the progress.
  struct Sample {
    int retransmits, probes;
    bool has_progressed;
  };
  Sample update(double now);
  // Ends the stream after `total` bytes, as the other end has closed it. All are taken from the socket, whether or not
  // the user reads.
  void finish(uint64_t total);
  // Declares that no other socket will come. The stream ends with this one, or after some seconds without data.
  void orphan();
  // Ends the stream at once, with data lost.
  void fail();
  bool has_failed() const;
  // Returns how many bytes the other end has to receive, once the user has released the connection.
  std::optional<uint64_t> total() const;

 private:
  bool is_writable() const { return state_ == State::open && !suspended_ && break_ == Break::none; }
  void keep(std::span<const iovec> from, size_t bytes, Memory memory);
  void acknowledge();
  void report_arrivals(double now);
  bool may_be_queued(double now);
  void end_loans(uint64_t before);
  void forget_loans();
  size_t read_drained(std::span<const iovec> to);
  void set_low_water_mark(size_t bytes);
  void note_break(int error);
  bool read_preamble();
  void resume();
  void replay();
  void drain();
  void sever();
  void end();
  void tune();
  void wake();

  mutable std::mutex mutex_;
  const size_t slack_;
  Socket socket_;
  State state_ = State::down;
  Break break_ = Break::none, last_break_ = Break::none;
  bool suspended_ = false, orphaned_ = false, failed_ = false, released_ = false, discards_ = false;
  bool parked_ = false;
  std::function<void()> wanted_;  // the callback of park(), until it was called
  uint64_t excused_ = 0;          // What was written before this offset is not worth a new socket.
  SentBytes sent_;
  ReplayBuffer drained_;  // what was taken from a socket before the user asked for it
  // Offsets in the stream: written to this socket, acknowledged, at the last kernel query, and at the last update().
  uint64_t written_ = 0, acknowledged_ = 0, asked_ = 0, looked_ = 0;
  uint64_t received_ = 0, received_at_look_ = 0, acknowledged_at_look_ = 0;
  double moved_ = 0;  // when update() last found it not orphaned, or with new data
  PeerSamples* samples_ = nullptr;
  uint64_t resumed_at_ = 0;                    // received_ + acknowledged_ when the present socket began to carry them
  uint64_t arrived_in_ = 0, arrived_out_ = 0;  // They change when something arrives, here or there.
  // These track the kernel's retransmissions and probes.
  double unanswered_since_ = liveness::kNever, queued_until_ = 0;
  std::optional<uint64_t> incoming_total_;
  Preamble preamble_{};
  size_t preamble_read_ = 0;  // bytes, with the padding
  bool far_ = false;
  size_t unsent_limit_ = 0;
  size_t low_water_mark_ = 1, highest_mark_ = 0;  // These are the present socket's.
  std::shared_ptr<AcceptQueue> visits_;
  uint32_t events_ = 0;
  uint64_t name_ = 0;
};

// A connection as its users hold it: the last of them releases it.
using SharedConnection = std::shared_ptr<Connection>;

}  // namespace pycoll::tcp

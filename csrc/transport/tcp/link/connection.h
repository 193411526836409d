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

// What each end sends first on a socket. See docs/wire.md.
struct Preamble {
  uint64_t received;  // bytes of the stream, over all earlier sockets
  uint64_t padding;   // bytes that follow and mean nothing
};

// What the samples of all connections with one peer have shown. The times are as Deadline::now().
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

  // slack: bytes to keep although they are acknowledged, where a proxy may have done that.
  explicit Connection(size_t slack = 0) : slack_(slack) {}

  // ---- For its user.

  // As Socket's. They raise Broken only once the stream has ended; read() gives 0 behind an orderly end.
  std::optional<size_t> write(std::span<const iovec> from, Memory memory = Memory::transient);
  std::optional<size_t> read(std::span<const iovec> to);
  // After a short read: the peer has begun to send so many more bytes, and fewer are of no use. The socket then does
  // not wake its user for every packet. False if it still does, since so few are not worth a system call.
  bool defer_wakeup(size_t due);
  void wake_for_any_byte();
  // Takes back that memory, or all that was lent. What has not arrived of it by now is copied.
  void reclaim(ConstBytes memory);
  void reclaim_all();
  // From now on the events of its sockets come to that epoll under this name, and so does the news that it is ready
  // again or has ended. Raises TransportError.
  void watch(std::shared_ptr<Visits> visits, uint32_t events, uint64_t name);
  // Bytes written that have not arrived, as far as this side knows.
  size_t unanswered();
  // Bytes that were written or read so far.
  uint64_t carried();
  // As Socket's, for this socket and all later ones.
  void make_far();
  void limit_unsent(size_t bytes);
  // Calls a method of the socket, which answers with zeros while there is none.
  template <class Method>
  auto on_socket(Method method) {
    const std::lock_guard lock(mutex_);
    return (socket_.*method)();
  }
  // What was written need not arrive any more.
  void discard();
  // Nothing more is written or read. If memory is still lent, a socket that breaks from now on fails the stream.
  void release();

  // ---- For the link's thread.

  State state() const;
  Break last_break() const;
  // Called before the other end is asked for a new socket. It may then drop the old one at any moment, with bytes that
  // its system has just acknowledged, so from now on nothing more is written or forgotten.
  void suspend();
  // The call has come to nothing. The other end may not know of it, and learns by a reset that it has to dial.
  void reset_if_suspended();
  // Its socket is about to end on purpose, which is no break, and it needs no other until is_wanted(). The first
  // write() that finds none calls `wanted`.
  void park(std::function<void()> wanted);
  // Asks the other end to drop the socket. It can tell by the socket itself that this end is suspended.
  void give_up_socket();
  // What has been written so far need not arrive before there is more.
  void excuse_unanswered();
  // Of one that is parked: whether it has no socket, and something to send.
  bool is_wanted() const;
  // Both ends have agreed to go on over this socket.
  void attach(Socket socket);
  // Does what can be done without waiting. ending: the socket may have broken. Returns the events to call it at.
  uint32_t advance(bool ending);
  // look() adds to them from now on.
  void report_to(PeerSamples& samples);
  // Forgets what has arrived, and tells its user's group of it. Returns how the rest is doing.
  struct Sample {
    int retransmits, probes;
    bool has_progressed;
  };
  Sample look(double now);
  // The other end reads no more, and has written so much. All of that is taken from the socket, whether the user reads
  // or not, and then the stream ends.
  void finish(uint64_t total);
  // No other socket will come: the stream ends with this one, or when that has brought nothing for some seconds.
  void orphan();
  // It ends now, and has lost bytes.
  void fail();
  bool has_failed() const;
  // Once the user has released it: how many bytes the other end has to get.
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
  std::function<void()> wanted_;  // of one that is parked, until it was called
  uint64_t excused_ = 0;          // What was written before this offset is not worth a new socket.
  SentBytes sent_;
  ReplayBuffer drained_;  // what was taken from a socket before the user asked for it
  // Offsets in the stream: given to this socket, known to have arrived, at the last question to the system, and at the
  // last look().
  uint64_t written_ = 0, acknowledged_ = 0, asked_ = 0, looked_ = 0;
  uint64_t received_ = 0, received_at_look_ = 0, acknowledged_at_look_ = 0;
  double moved_ = 0;  // when a look last found that it was not orphaned, or had received more
  PeerSamples* samples_ = nullptr;
  uint64_t resumed_at_ = 0;                    // received_ + acknowledged_ when the present socket began to carry them
  uint64_t arrived_in_ = 0, arrived_out_ = 0;  // They change when something arrives, here or there.
  double unanswered_since_ = liveness::kNever, queued_until_ = 0;  // of the kernel's retransmissions and probes
  std::optional<uint64_t> incoming_total_;
  Preamble preamble_{};
  size_t preamble_read_ = 0;  // bytes, with the padding
  bool far_ = false;
  size_t unsent_limit_ = 0;
  size_t low_water_mark_ = 1, highest_mark_ = 0;  // These are the present socket's.
  std::shared_ptr<Visits> visits_;
  uint32_t events_ = 0;
  uint64_t name_ = 0;
};

// A connection as its users hold it: the last of them releases it.
using SharedConnection = std::shared_ptr<Connection>;

}  // namespace pycoll::tcp

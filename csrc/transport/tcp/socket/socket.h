// A TCP socket of this process that never waits. A fork of the process does not have it: it would keep the connection
// open when this process has died.
#pragma once
#include <sys/types.h>
#include <sys/uio.h>

#include <atomic>
#include <memory>
#include <optional>
#include <span>
#include <utility>

#include "transport/tcp/socket/address.h"
#include "transport/tcp/socket/tls.h"

namespace pycoll::tcp {

// What a connection has done since it was made.
struct Progress {
  uint64_t arrived = 0;      // bytes
  uint64_t repeated = 0;     // packets, because they were lost or late
  double busy = 0;           // seconds in which there was something to send
  double round_trip = 0;     // seconds, lately
  double speed = 0;          // bytes a second that it may send now; 0: it is not there yet
  double delivery_rate = 0;  // Bytes a second were acknowledged at this rate when it last had enough to send.
};

class Socket {
 public:
  static constexpr int kBacklog = 4096;  // callers that wait to be accepted; the system's own limit may be lower

  Socket() = default;
  Socket(Socket&&) = default;
  Socket& operator=(Socket&&) = default;
  // The same socket once more. It ends when both are closed.
  Socket share() const { return *this; }

  // host: an address of this machine; "": all, of IPv4 and IPv6 where the system has both. port 0: any that is free.
  // None if another socket has the port. Raises TransportError.
  static Socket listen(const std::string& host = "", uint16_t port = 0);
  // Begins a connection, which is made once the socket can be written to; error() then tells. interface: that it leaves
  // by, where the system permits to choose; "": by the route.
  static Socket connect(const Address& to, const std::string& interface = "");
  // One that somebody else has accepted.
  static Socket adopt(int fd) { return Socket(fd); }
  // For datagrams that come to a port; none if another program has it.
  static Socket datagrams(const std::string& host, uint16_t port);
  // For datagrams to one address; none if there is no route.
  static Socket datagrams_to(const Address& to);
  // The system keeps a caller of this listening socket to itself until its first byte has come, or about so many
  // seconds have passed.
  void defer_accept(int seconds);
  // Who has come to this listening socket; none if nobody has.
  Socket accept();

  // From now on write() and read() go through TLS, once shake_hands() has said true.
  void secure(const TlsContext& context, Tls::Side side) { tls_ = std::make_shared<Tls>(context, side, fd()); }
  // As Tls's; true for a socket in clear.
  bool shake_hands() { return !tls_ || tls_->shake_hands(); }
  // Null for a socket in clear.
  const Tls* tls() const { return tls_.get(); }

  int fd() const { return descriptor_ ? descriptor_->fd : -1; }
  explicit operator bool() const { return bool(descriptor_); }
  void close() { *this = {}; }
  // Closes it, and drops what it has not sent. The other end gets ECONNRESET.
  void reset();
  // The other end reads the end of the stream, and can still write.
  void end_writing();

  // What went wrong with it, as errno; 0: nothing.
  int error() const;
  bool is_connected() const;
  // Whether the other end has closed or reset it, or the system has given it up.
  bool has_ended() const;
  // Whether both ends have the same address.
  bool is_local() const;
  // Bytes that fill a packet.
  size_t segment_bytes() const;
  // How many retransmissions, and how many zero-window probes, have had no answer.
  std::pair<int, int> unanswered_attempts() const;
  // Seconds that a packet takes there and back, the least so far; 0 if nothing has been timed.
  double round_trip() const;
  // Seconds after which an answer is late, as the system would judge if it could send again at any moment.
  double patience() const;
  // Every ten seconds BBR measures the round trip, and keeps only four packets in flight for 0.2 s or more. While it
  // does, this gives the bytes that have left and not yet arrived.
  std::optional<size_t> in_flight_while_probing() const;
  // Bytes written that have not arrived, as far as this side knows.
  size_t unanswered() const;
  // False on kernels without SIOCOUTQ, such as gVisor's, where unanswered() is always 0.
  static bool reports_send_queue();
  // Acknowledges what has come now, where the system would wait up to 40 ms for data to send that with.
  void acknowledge();
  // The opposite, until nothing has come for that long: only every second short message is acknowledged.
  void delay_acknowledgements();
  Progress progress() const;
  // Seconds in which the receiver has had no room for what was to be sent.
  double stalled() const;
  // For a connection over which much is under way at once: it sends at a steady pace, since the answers to a burst come
  // as one, and stand behind the bursts of the other direction. True if its speed follows what arrives and not what is
  // lost, which not all systems permit.
  bool make_far();
  // What make_far() returns on this system.
  static bool can_be_steady();
  // Whether it slows down for every lost packet. The route's choice prevails over make_far() once it is connected.
  bool follows_losses() const;
  // Within a machine no line is there to share, so the simplest control of its speed will do. BBR would pace it by
  // timers.
  void make_local();
  // It takes no more than so many bytes before it can send them, so that they can go elsewhere. 0: as the system likes.
  void limit_unsent(size_t bytes);
  // The system reports it as readable only once so many bytes have come, or it has ended. The default is 1.
  void set_low_water_mark(size_t bytes);
  // The highest such mark that leaves the sender room to go on. It grows with the receive buffer.
  size_t highest_low_water_mark() const;
  Address own_address() const;
  Address peer_address() const;

  // Bytes moved: none if nothing can be now, 0 from read() at the end of the stream. Raises Broken.
  // What write() has not taken must begin its next call.
  std::optional<size_t> write(std::span<const iovec> from);
  std::optional<size_t> read(std::span<const iovec> to);

  // An error of the connection; what() is the system's word for it.
  struct Broken {
    int error;
    const char* what() const;
  };

 private:
  struct Descriptor {
    explicit Descriptor(int fd);
    ~Descriptor();
    const int fd;
    // For systems that keep no minimum of the round trip: when connect() began, until the socket is connected, and the
    // shortest round trip that has been seen.
    mutable std::atomic<double> dialed = 0, round_trip = 0;
  };

  explicit Socket(int fd);
  Socket(const Socket&) = default;
  static Socket bound(int type, const std::string& host, uint16_t port);

  std::shared_ptr<const Descriptor> descriptor_;
  std::shared_ptr<Tls> tls_;
};

}  // namespace pycoll::tcp

// A nonblocking TCP socket. It is closed in a forked child, which would otherwise keep the connection open after this
// process has died.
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

// The statistics of a connection since it was made.
struct Progress {
  uint64_t arrived = 0;      // bytes
  uint64_t repeated = 0;     // packets, because they were lost or late
  double busy = 0;           // seconds in which there was something to send
  double round_trip = 0;     // seconds, lately
  double speed = 0;          // the bytes per second that it may send now; 0 until it is connected
  double delivery_rate = 0;  // Bytes per second were acknowledged at this rate when it last had enough to send.
};

class Socket {
 public:
  static constexpr int kBacklog = 4096;  // callers that wait to be accepted; the system's own limit may be lower

  Socket() = default;
  Socket(Socket&&) = default;
  Socket& operator=(Socket&&) = default;
  // Returns another handle to the socket, which ends when both are closed.
  Socket share() const { return *this; }

  // Listens at an address of this machine, or with "" at all, IPv4 and IPv6. Port 0 picks a free one. Returns an empty
  // socket if the port is taken. Raises TransportError.
  static Socket listen(const std::string& host = "", uint16_t port = 0);
  // Begins to connect. Once the socket is writable, error() gives the outcome. It leaves by `interface` where the
  // system permits that, and with "" by the route.
  static Socket connect(const Address& to, const std::string& interface = "");
  // Takes ownership of a socket that was accepted elsewhere.
  static Socket adopt(int fd) { return Socket(fd); }
  // Opens a UDP socket on a port. The result is empty if another program has the port.
  static Socket datagrams(const std::string& host, uint16_t port);
  // Opens a UDP socket to one address. The result is empty if there is no route.
  static Socket datagrams_to(const Address& to);
  // Makes the kernel hold a connection back until its first byte arrives or about `seconds` pass (TCP_DEFER_ACCEPT).
  void defer_accept(int seconds);
  // Accepts a pending connection. The result is empty if there is none.
  Socket accept();

  // Enables TLS, which write() and read() use once shake_hands() has returned true.
  void secure(const TlsContext& context, Tls::Side side) { tls_ = std::make_shared<Tls>(context, side, fd()); }
  // Advances the TLS handshake. Returns true once it has ended, and always for a plaintext socket.
  bool shake_hands() { return !tls_ || tls_->shake_hands(); }
  // Returns the TLS session, or null for a plaintext socket.
  const Tls* tls() const { return tls_.get(); }

  int fd() const { return descriptor_ ? descriptor_->fd : -1; }
  explicit operator bool() const { return bool(descriptor_); }
  void close() { *this = {}; }
  // Closes it, and drops what it has not sent. The other end gets ECONNRESET.
  void reset();
  // Shuts down the sending side. The other end reads the end of the stream, and can still write.
  void end_writing();

  // Returns the socket's pending error as an errno value, or 0.
  int error() const;
  bool is_connected() const;
  // Whether the other end has closed or reset it, or the system has given it up.
  bool has_ended() const;
  // Whether both ends have the same address.
  bool is_local() const;
  // Returns the maximum segment size in bytes.
  size_t segment_bytes() const;
  // Returns how many retransmissions, and how many zero-window probes, have had no answer.
  std::pair<int, int> unanswered_attempts() const;
  // Returns the shortest round trip so far in seconds, or 0 if none has been measured.
  double round_trip() const;
  // Returns the seconds after which an acknowledgement is late: a retransmission timeout without the kernel's minimum.
  double patience() const;
  // Returns the bytes in flight while BBR probes the round trip, otherwise nullopt. Every ten seconds, BBR keeps only
  // four packets in flight for 0.2 s or more.
  std::optional<size_t> in_flight_while_probing() const;
  // Returns the bytes that were written and are not yet acknowledged.
  size_t unanswered() const;
  // Whether the kernel reports unacknowledged bytes. It is false on kernels without SIOCOUTQ, such as gVisor's, where
  // unanswered() is always 0.
  static bool reports_send_queue();
  // Acknowledges what has come now, where the system would wait up to 40 ms for data to send that with.
  void acknowledge();
  // Acknowledges only every second short message, until nothing has arrived for the kernel's delay of up to 40 ms.
  void delay_acknowledgements();
  Progress progress() const;
  // Returns the seconds for which the receiver's window has blocked sending.
  double stalled() const;
  // Enables pacing for a long path, since the acknowledgements of a burst arrive together and queue behind the bursts
  // of the other direction. Returns true if it could also select BBR, whose speed does not follow losses.
  bool make_far();
  // Whether make_far() can select BBR on this system.
  static bool can_be_steady();
  // Whether the congestion control slows down for every lost packet. The route's choice prevails over make_far() once
  // it is connected.
  bool follows_losses() const;
  // Selects Reno for a connection within one machine, where there is no link to share and BBR would pace by timers.
  void make_local();
  // Limits the unsent bytes that the kernel accepts, so that the rest can take another connection. 0 is the default.
  void limit_unsent(size_t bytes);
  // Makes the socket readable only once `bytes` have arrived or it has ended. The default is 1.
  void set_low_water_mark(size_t bytes);
  // Returns the highest low-water mark that leaves the sender room to go on. It grows with the receive buffer.
  size_t highest_low_water_mark() const;
  Address own_address() const;
  Address peer_address() const;

  // Writes or reads without blocking, and returns the count: nullopt if it would block, 0 from read() at the end of the
  // stream. Raises SocketError. What write() has not taken must begin its next call.
  std::optional<size_t> write(std::span<const iovec> from);
  std::optional<size_t> read(std::span<const iovec> to);

  // An error of the connection; what() is the system's word for it.
  struct SocketError {
    int error;
    const char* what() const;
  };

 private:
  struct Descriptor {
    explicit Descriptor(int fd);
    ~Descriptor();
    const int fd;
    // Fallbacks for systems that keep no minimum round trip: when connect() began, until the socket is connected, and
    // the shortest round trip seen.
    mutable std::atomic<double> dialed = 0, round_trip = 0;
  };

  explicit Socket(int fd);
  Socket(const Socket&) = default;
  static Socket bound(int type, const std::string& host, uint16_t port);

  std::shared_ptr<const Descriptor> descriptor_;
  std::shared_ptr<Tls> tls_;
};

}  // namespace pycoll::tcp

// A TCP socket of this process that never waits. A fork of the process does not have it: it would keep the connection
// open when this process has died.
#pragma once
#include <sys/types.h>
#include <sys/uio.h>

#include <optional>
#include <span>
#include <utility>

#include "transport/tcp/address.h"
#include "transport/tcp/width.h"

namespace pycoll::tcp {

class Socket {
 public:
  Socket() = default;
  Socket(Socket&& other) noexcept : fd_(std::exchange(other.fd_, -1)) {}
  Socket& operator=(Socket&& other) noexcept {
    std::swap(fd_, other.fd_);
    return *this;
  }
  ~Socket() { close(); }

  // On a free port, for IPv4 and IPv6 where the system has both. Raises TransportError.
  static Socket listen();
  // Begins a connection, which is made once the socket can be written to; error() then tells. interface: that it leaves
  // by, where the system permits to choose; "": by the route.
  static Socket connect(const Address& to, const std::string& interface = "");
  // For datagrams that come to a port; none if another program has it.
  static Socket datagrams(uint16_t port);
  // For datagrams to addresses of a family.
  static Socket datagrams_to(int family);
  // Who has come to this listening socket; none if nobody has.
  Socket accept();

  int fd() const { return fd_; }
  explicit operator bool() const { return fd_ >= 0; }
  void close();

  // What went wrong with it, as errno; 0: nothing.
  int error() const;
  // Seconds that a packet takes there and back, as measured so far.
  double round_trip() const;
  // Seconds after which an answer is late, as the system would judge if it could send again at any moment.
  double patience() const;
  // Bytes written that have not arrived, as far as this side knows.
  size_t unanswered() const;
  // Acknowledges what has come now, where the system would wait up to 40 ms for data to send that with.
  void acknowledge();
  Progress progress() const;
  // For a connection over which much is under way at once: it sends at a steady pace, since the answers to a burst come
  // as one, and stand behind the bursts of the other direction. True if its speed follows what arrives and not what is
  // lost, which not all systems permit.
  bool make_far();
  // It takes no more than so many bytes before it can send them, so that they can go elsewhere.
  void limit_unsent(size_t bytes);
  Address own_address() const;
  Address peer_address() const;

  // Bytes moved: none if nothing can be now, 0 from read() at the end of the stream. Raises Broken.
  std::optional<size_t> write(std::span<const iovec> from);
  std::optional<size_t> read(std::span<const iovec> to);

  // An error of the connection; what() is the system's word for it.
  struct Broken {
    int error;
    const char* what() const;
  };

 private:
  explicit Socket(int fd);
  static Socket bound(int type, uint16_t port);

  int fd_ = -1;
};

}  // namespace pycoll::tcp

// Wakes a thread that sleeps in epoll or poll.
#pragma once
#include <sys/eventfd.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "core/error.h"

namespace pycoll::tcp {

class Signal {
 public:
  Signal() : fd_(eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) {
    PYCOLL_CHECK_AS(TransportError, fd_ >= 0, "tcp: eventfd failed: ", std::strerror(errno));
  }
  ~Signal() { close(fd_); }
  Signal(const Signal&) = delete;
  Signal& operator=(const Signal&) = delete;

  // Returns a descriptor that is readable from notify() until quiet().
  int fd() const { return fd_; }
  void notify() { eventfd_write(fd_, 1); }
  void quiet() {
    eventfd_t count;
    eventfd_read(fd_, &count);
  }

 private:
  const int fd_;
};

}  // namespace pycoll::tcp

// An owner of an epoll descriptor.
#pragma once
#include <sys/epoll.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>

#include "core/error.h"

namespace pycoll::tcp {

class Epoll {
 public:
  Epoll() : fd_(epoll_create1(EPOLL_CLOEXEC)) {
    PYCOLL_CHECK_AS(TransportError, fd_ >= 0, "tcp: epoll_create1 failed: ", std::strerror(errno));
  }
  ~Epoll() { close(fd_); }
  Epoll(const Epoll&) = delete;
  Epoll& operator=(const Epoll&) = delete;

  int fd() const { return fd_; }
  // Registers a descriptor or changes its events, which will carry `name`. Returns false if the system refuses.
  bool set(int fd, uint32_t events, uint64_t name) {
    epoll_event event{events, {.u64 = name}};
    return epoll_ctl(fd_, EPOLL_CTL_ADD, fd, &event) == 0 ||
           (errno == EEXIST && epoll_ctl(fd_, EPOLL_CTL_MOD, fd, &event) == 0);
  }
  void drop(int fd) { epoll_ctl(fd_, EPOLL_CTL_DEL, fd, nullptr); }

 private:
  const int fd_;
};

}  // namespace pycoll::tcp

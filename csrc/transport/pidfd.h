// System calls on a process's descriptor, by their numbers: the headers that wheels are built with are older than they.
// The numbers are the same on x86-64 and Arm. Both give -1 and errno where the kernel lacks them.
#pragma once
#include <unistd.h>

namespace pycoll {

// pidfd_open, Linux 5.3.
inline int open_pidfd(int pid) {
  return int(syscall(434, pid, 0));
}

// pidfd_getfd, Linux 5.6: a copy of that process's descriptor `fd`.
inline int copy_from_pidfd(int pidfd, int fd) {
  return int(syscall(438, pidfd, fd, 0));
}

}  // namespace pycoll

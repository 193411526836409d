// The pidfd system calls, made by number because wheels are built with older headers. The numbers are the same on
// x86-64 and Arm. Both functions return -1 and set errno where the kernel lacks the call.
#pragma once
#include <unistd.h>

namespace pycoll {

// Calls pidfd_open (Linux 5.3).
inline int open_pidfd(int pid) {
  return int(syscall(434, pid, 0));
}

// Duplicates the other process's descriptor `fd` with pidfd_getfd (Linux 5.6).
inline int copy_from_pidfd(int pidfd, int fd) {
  return int(syscall(438, pidfd, fd, 0));
}

}  // namespace pycoll

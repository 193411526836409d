#include "transport/shm/wake_pipes.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "core/error.h"
#include "transport/shm/segment.h"

namespace pycoll::shm {
namespace {

uint64_t inode_of_pipe(int fd) {
  struct stat status;
  return fstat(fd, &status) == 0 && S_ISFIFO(status.st_mode) ? status.st_ino : 0;
}

}  // namespace

WakePipes::~WakePipes() {
  for (const int fd : own_)
    if (fd >= 0) close(fd);
  for (const auto& [address, fd] : opened_) close(fd);
}

int WakePipes::create(Address& own, int world_rank) {
  PYCOLL_CHECK_AS(TransportError, pipe2(own_, O_NONBLOCK | O_CLOEXEC) == 0, "shared memory: rank ", world_rank,
                  " cannot create a pipe: ", std::strerror(errno));
  own.fd = own_[1];
  own.inode = inode_of_pipe(own_[1]);
  return own_[0];
}

void WakePipes::wake(int pid, const Address& address) {
  const std::lock_guard lock(mutex_);
  if (!opened_.contains(&address)) {
    const int fd = open_descriptor(pid ? pid : getpid(), address.fd);
    if (fd < 0) return;
    if (inode_of_pipe(fd) != address.inode) return void(close(fd));
    opened_[&address] = fd;
  }
  [[maybe_unused]] const ssize_t written = write(opened_[&address], "", 1);  // A full pipe wakes its rank as well.
}

}  // namespace pycoll::shm

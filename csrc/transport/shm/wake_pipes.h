// A rank that sleeps in epoll cannot be woken by a futex, so its neighbours write to a pipe that it watches.
#pragma once
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>

namespace pycoll::shm {

class WakePipes {
 public:
  // It lies in shared memory. The inode tells the pipe from a later file with the same descriptor.
  struct Address {
    std::atomic<int32_t> fd;
    std::atomic<uint64_t> inode;
  };

  ~WakePipes();
  // Returns the end to read from. Raises TransportError.
  int create(Address& own, int world_rank);
  // If the pipe cannot be opened, its rank wakes up at its next check for failures. Any thread may call this.
  void wake(int pid, const Address& address);

 private:
  int own_[2] = {-1, -1};
  std::mutex mutex_;
  std::map<const Address*, int> opened_;
};

}  // namespace pycoll::shm

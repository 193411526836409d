// Pipes by which neighbours wake a rank that sleeps in epoll, where a futex cannot.
#pragma once
#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>

namespace pycoll::shm {

class WakePipes {
 public:
  // A pipe's identity in shared memory. The inode tells the pipe from a later file with the same descriptor.
  struct Address {
    std::atomic<int32_t> fd;
    std::atomic<uint64_t> inode;
  };

  ~WakePipes();
  // Creates this rank's pipe and returns its read end. Raises TransportError.
  int create(Address& own, int world_rank);
  // Wakes a rank; any thread may call it. If the pipe cannot be opened, the rank wakes at its next check for failures.
  void wake(int pid, const Address& address);

 private:
  int own_[2] = {-1, -1};
  std::mutex mutex_;
  std::map<const Address*, int> opened_;
};

}  // namespace pycoll::shm

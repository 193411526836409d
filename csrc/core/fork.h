// Detects forks. A fork has its parent's memory, but neither its threads nor its rank.
#pragma once
#include <atomic>
#include <cstdint>

namespace pycoll {

extern std::atomic<uint32_t> forks;  // the number of forks since the library was loaded

// Remembers the process that created it, and so tells whether the current process is a fork of that.
class ForkDetector {
 public:
  bool in_fork() const { return forks.load(std::memory_order_relaxed) != forks_; }

 private:
  const uint32_t forks_ = forks.load(std::memory_order_relaxed);
};

}  // namespace pycoll

// A shared table of process states for nodes with many ranks. If each rank checked every peer in every wait, the cost
// would be quadratic. Here processes become due by the clock, any waiting rank inspects those that are, and all read
// the results.
#pragma once
#include <atomic>

#include "transport/process.h"

namespace pycoll::shm {

class ProcessTable {
 public:
  static size_t bytes(int size);
  // Opens the table at `at`, which is zeroed, cache-line aligned and shared by all of `peers`.
  ProcessTable(std::byte* at, const Peers& peers);

  // Inspects the processes whose turn has come since any rank last called it.
  void sweep();
  // Inspects the rank's process, unless some rank has just done so.
  void refresh(int rank);
  void inspect(int rank);

  // Whether any rank has left, ended or been stopped.
  bool has_news() const { return head_->news.load(std::memory_order_acquire); }
  void note_news() { head_->news.store(true, std::memory_order_release); }
  // These answer as Process does, from the last inspection. A process that was stopped then is inspected again.
  const char* end(int rank) const;
  bool stopped(int rank);
  double seconds_stopped(int rank);

 private:
  struct alignas(64) Head {
    std::atomic<int64_t> turn;  // the last turn that some rank has claimed
    std::atomic<bool> news;
  };
  struct Entry {
    std::atomic<double> inspected, seconds_stopped;
    std::atomic<ProcessState> state;
  };

  const Peers& peers_;
  Head* const head_;
  Entry* const entries_;
  const double turn_seconds_;
};

}  // namespace pycoll::shm

// What many ranks of a node know of each other's processes. A descriptor for each peer, and a look at each in every
// wait, would cost the node the square of its ranks. Here the processes take turns by the clock, whichever rank looks
// around inspects those that are due, and all read what it has found.
#pragma once
#include <atomic>

#include "transport/process.h"

namespace pycoll::shm {

class ProcessTable {
 public:
  static size_t bytes(int size);
  // `at` is zeroed, cache-line aligned, and shared by all of `peers`.
  ProcessTable(std::byte* at, const Peers& peers);

  // Inspects the processes whose turn has come since any rank last called it.
  void sweep();
  // Inspects this one, unless some rank has done so a moment ago.
  void refresh(int rank);
  void inspect(int rank);

  // False as long as no rank has left, ended or been stopped.
  bool has_news() const { return head_->news.load(std::memory_order_acquire); }
  void note_news() { head_->news.store(true, std::memory_order_release); }
  // As in Process, at the last inspection. A process that was stopped then is inspected again.
  const char* end(int rank) const;
  bool stopped(int rank);
  double seconds_stopped(int rank);

 private:
  struct alignas(64) Head {
    std::atomic<int64_t> turn;  // the last that a rank has taken on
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

// How a planned collective compares the ranks' calls and moves host memory, with one class per medium.
#pragma once
#include "comm/paths/leaders.h"
#include "comm/paths/zero_copy.h"

namespace pycoll {

// network.cc: The ranks exchange messages, over TCP or MPI.
class NetworkPath {
 public:
  NetworkPath(Transport& world, Dispatcher& dispatcher) : world_(world), dispatcher_(dispatcher) { find_leaders(); }

  // Rebuilds the tree of leaders. Call it when the dispatcher's topology has changed.
  void find_leaders();
  void run(const Call& call, const Plan& plan, Deadline deadline);
  // Raises MismatchError on all ranks unless they make the same call.
  void compare_calls(const Call& call, const Plan& plan, Deadline deadline);
  int rank() const { return world_.rank(); }
  void trim(size_t keep) {
    if (leaders_) leaders_->trim(keep);
  }

 private:
  // A summary of an alltoall's counts. The balances of all ranks add up to 0 if each expects what it is sent.
  struct Counts {
    uint64_t largest, total, balance;
  };
  void check(bool match, const Call& call, const Plan& plan, Deadline deadline);
  Counts compare_counts(const Call& call, const Plan& plan, Deadline deadline);
  void run_alltoallv(const Call& call, const Plan& plan, Deadline deadline);

  Transport& world_;
  Dispatcher& dispatcher_;
  FlatPath flat_{world_, dispatcher_};
  std::optional<LeaderPath> leaders_;  // only if ranks share a link
  // These outlast a Suspension.
  bool is_compared_ = false;
  std::vector<Counts> counts_;
  std::vector<std::byte> padded_;
};

// shared_memory.cc: All ranks are on one node, and read each other's memory.
class SharedMemoryPath {
 public:
  SharedMemoryPath(Transport& world, Dispatcher& dispatcher, ZeroCopy& zero_copy)
      : world_(world), memory_(*world.shared()), dispatcher_(dispatcher), zero_copy_(zero_copy) {}

  void run(const Call& call, const Plan& plan, Deadline deadline);
  // Compares the ranks' calls, and returns where each rank has its arrays.
  Locations exchange_locations(const Call& call, const Plan& plan, const ArrayLocation& own, Deadline deadline);

 private:
  void run_eager(const Call& call, const Plan& plan, Deadline deadline);
  void sum_in_barrier(const Call& call, const Plan& plan, Deadline deadline);
  void run_zero_copy(const Call& call, const Plan& plan, Deadline deadline);
  void run_buffered(const Call& call, const Plan& plan, Deadline deadline);
  void compare_calls(const Call& call, const Plan& plan, Deadline deadline,
                     const std::function<void()>* then = nullptr);
  void publish_input(const Call& call, const Plan& plan, bool is_private = true);
  algo::Inputs& find_inputs(const Call& call, const Plan& plan);

  Transport& world_;
  SharedMemory& memory_;
  Dispatcher& dispatcher_;
  ZeroCopy& zero_copy_;
  const int rank_ = world_.rank(), size_ = world_.size();
  // These belong to the call under way.
  Arrivals arrivals_{nullptr};
  size_t bounce_ = 0;                       // the offset of the inputs in the bounce buffers
  std::optional<size_t> allocated_before_;  // to undo that allocation if the calls differ
  algo::Inputs inputs_;
};

}  // namespace pycoll

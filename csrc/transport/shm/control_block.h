// The part of a node's shared memory in which ranks publish their status, departure and first failure, and the waits
// that watch it without starving other ranks.
#pragma once
#include <sched.h>
#include <unistd.h>

#include <memory>
#include <vector>

#include "core/asymmetric_fence.h"
#include "core/background.h"
#include "core/deadline.h"
#include "core/interrupt.h"
#include "core/setting.h"
#include "pattern/many_ranks.h"
#include "transport/peers.h"
#include "transport/process.h"
#include "transport/shm/process_table.h"
#include "transport/shm/wake_pipes.h"
#include "transport/wakeup.h"

namespace pycoll {

namespace shm {

inline constexpr size_t kLine = 64;
// Up to this many ranks on a node, each deals with every other directly, which is fastest. Larger groups ("many ranks")
// share out that work, so that the node's memory, descriptors and time grow only linearly.
using pattern::kFewRanks;

// A futex that its owner sleeps on.
struct alignas(kLine) Sleeper {
  std::atomic<uint32_t> sleeping;  // set by the owner before its last check
  std::atomic<uint32_t> notified;  // incremented by whoever gives it work
  std::atomic<int32_t> core;       // on which the owner last began to wait, counted from 1
  WakePipes::Address pipe;         // It replaces the futex while `sleeping` is kOnPipe.
};
inline constexpr uint32_t kOnPipe = 2;

}  // namespace shm

// The shared status and the sleeps of a node's ranks. Every rank has two sleepers: one for the thread that waits in an
// operation, and one, behind Wakeup, for the engine's thread while messages are in flight.
class ControlBlock final : public Peers, public Wakeup {
 public:
  static size_t bytes(int size);
  // Opens the block at `at`, which is zeroed, cache-line aligned and shared. The members run on `cores` cores in all.
  ControlBlock(std::byte* at, int rank, std::vector<Member> members, int cores);
  ~ControlBlock() override;

  std::optional<uint32_t> started(int rank) const override {
    return status_[rank].started.load(std::memory_order_acquire);
  }
  bool all_at_next() override {
    const uint32_t next = operation_ + 1;
    std::atomic<uint32_t>& own = status_[rank()].next;
    if (own.load(std::memory_order_relaxed) != next) own.store(next, std::memory_order_relaxed);
    for (int peer = 0; peer < size(); ++peer)
      if (status_[peer].next.load(std::memory_order_relaxed) != next && int32_t(*started(peer) - next) < 0)
        return false;
    return true;
  }
  // Whether all ranks have ended this one's last collective.
  bool all_completed() const {
    for (int peer = 0; peer < size(); ++peer)
      if (status_[peer].completed.load(std::memory_order_acquire) != operation_) return false;
    return true;
  }
  std::string status(int rank) const override { return status_of(rank, status_[rank]); }
  void announce(const Failure& failure) override;
  void leave() override;
  void check(const std::vector<int>& awaited, const std::function<bool()>& ready) override;
  void check_deaths(const std::function<bool()>& ready) override;
  [[noreturn]] void expire(const std::vector<int>& awaited) override;
  void set_patience(const PeerTimeouts& patience) override {
    patience_.store(patience.stopped, std::memory_order_relaxed);
  }
  void set_group(Peers* group, const std::vector<int>& ranks) override { group_ = group, group_ranks_ = ranks; }
  double silence(int rank) override;
  bool stopped(int rank) const override;
  ProcessLiveness life(int rank) override;
  // Whether the rank has left or ended, by inspecting its process now.
  bool is_gone(int rank);

  void prepare() override;
  bool wait(double seconds) override;
  void notify() override;
  void shorten_sleep() override { sleeps_briefly_ = true; }
  int open_pipe() override { return pipes_.create(waiting_[rank()].pipe, world_rank(rank())); }
  void set_sleep(PipeSleep kind, bool is_on) override;

  // Marks ranks that exceed a CPU quota. Their cores may be idle, so a yield returns at once and uses up the quota.
  void set_throttled() { throttled_ = true; }

  // Whether heavy fences reach this process; set_all_reached() says whether they reach all members. Large groups do
  // without them, since each one interrupts all cores, and so do ranks that often sleep for the network.
  bool reached() const { return reached_; }
  void set_all_reached(bool all) { all_reached_ = all && !table_ && !group_; }

  // Wakes the peer if it sleeps in an operation. To be called after what it waits for was stored.
  void notify(int peer) {
    light_fence(all_reached_);
    if (waiting_[peer].sleeping.load(std::memory_order_relaxed)) wake(waiting_[peer]);
  }
  // Wakes the peer for a point-to-point message, for which its engine's thread may wait as well.
  void notify_of_message(int peer) {
    notify(peer);
    if (engine_[peer].sleeping.load(std::memory_order_relaxed)) wake(engine_[peer]);
  }
  // Wakes all other ranks that sleep in an operation, with one fence.
  void notify_all() {
    light_fence(all_reached_);
    for (int peer = 0; peer < size(); ++peer)
      if (peer != rank() && waiting_[peer].sleeping.load(std::memory_order_relaxed)) wake(waiting_[peer]);
  }
  // Wakes this rank's children in a tree. In a large group, every rank calls it on seeing what `root` has stored.
  void notify_below(int root);

  // Waits until ready() is true. `awaited` gives the ranks that are waited for (called only when the wait is long).
  // Raises the group's failure, PeerFailed, Timeout or Interrupted.
  template <class Ready, class Awaited>
  [[gnu::always_inline]] void wait_for(Ready&& ready, Awaited&& awaited, Deadline deadline) {
    show_core();
    if (spin(ready, kFirstLooks)) return;
    // A rank that has a core to itself does not yield, since another program would keep it for a whole time slice. Next
    // to a network's latency, however, a yield costs nothing, and what delivers a message may need the core.
    const bool shares = group_ || (shares_core() && !try_to_migrate());
    if (!shares)
      for (const double end = Deadline::now() + (program_computes() ? kBackgroundSpin : kSpin); Deadline::now() < end;)
        if (spin(ready, kFirstLooks)) return;
    wait_long(ready, awaited, deadline, shares);
  }

 private:
  static constexpr int kFirstLooks = 20;
  static constexpr double kBackgroundSpin = 40e-6;  // seconds: about what it costs to sleep and be woken
  static constexpr double kSpin = 0.0005;           // seconds: several times what it takes to wake a peer

  template <class Ready>
  static bool spin(Ready& ready, int looks) {
    for (int i = 0; i < looks; ++i) {
      if (ready()) return true;
#if defined(__x86_64__)
      __builtin_ia32_pause();
#elif defined(__aarch64__)
      asm volatile("isb");
#endif
    }
    return false;
  }
  // Publishes this rank's core, only when it changes, since peers read that cache line at every notification.
  void show_core() {
    const int32_t core = sched_getcpu() + 1;
    if (core != core_) move_to(core);
  }
  void move_to(int32_t core);
  void fence_before_sleep() const;
  bool shares_core() const;
  bool try_to_migrate();
  bool yield_until(const std::function<bool()>& ready, double seconds);
  void wake(shm::Sleeper& sleeper);
  static void sleep(shm::Sleeper& own, uint32_t notified, double seconds);
  void wait_long(const std::function<bool()>& ready, const std::function<std::vector<int>()>& awaited,
                 Deadline deadline, bool shares);
  void doze(const std::function<bool()>& ready, double seconds);
  // Whether a peer may have left, ended or been stopped. It is false only if known without inspecting each.
  bool may_have_lost();
  const char* end_of_process(int rank) { return table_ ? table_->end(rank) : processes_[size_t(rank)].end(); }
  bool is_past_patience(int rank);
  void notify_others();
  void check_any(const std::function<bool()>& ready);
  bool has_left(int rank) const override { return status_[rank].left.load(std::memory_order_acquire); }
  bool holds_up(int rank, const std::vector<int>& awaited) const;

  const pid_t pid_ = getpid();
  const bool reached_ = reached_by_heavy_fences();
  const bool may_migrate_ = !is_off("PYCOLL_MIGRATE");
  bool all_reached_ = false;
  const bool crowded_;  // more ranks than cores
  const int sharers_;   // ranks per core, if so many that waiting ones must sleep; else 0
  int32_t core_ = 0;
  int yield_score_ = 0;
  bool sleeps_briefly_ = false;
  bool throttled_ = false;
  double next_migration_ = 0, migration_backoff_ = 0;
  double sleeps_until_ = 0;           // Until then, the rank sleeps instead of yielding.
  std::atomic<double> patience_{-1};  // timeout for stopped ranks in seconds; negative: the deadline
  PeerStatus* const status_;
  shm::Sleeper *const waiting_, *const engine_;
  uint32_t prepared_ = 0;                     // notifications of the engine's thread at prepare()
  std::atomic<int32_t>* const on_core_;       // in large groups: how many last began to wait on each core
  std::vector<Process> processes_;            // in small groups
  std::unique_ptr<shm::ProcessTable> table_;  // in large groups
  Peers* group_ = nullptr;
  std::vector<int> group_ranks_;
  shm::WakePipes pipes_;
};

}  // namespace pycoll

// The part of a node's shared memory where its ranks show each other what they are doing, who has left and what has
// failed, and the waits that look there without starving anybody.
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
// Up to so many ranks of a node each deals with every other one, which is quickest. More are "many": they share out
// that work, so that the node's memory, descriptors and time grow only as its ranks do.
using pattern::kFewRanks;

// A futex that its owner sleeps on.
struct alignas(kLine) Sleeper {
  std::atomic<uint32_t> sleeping;  // set by the owner, before it looks a last time
  std::atomic<uint32_t> notified;  // counted by whoever gives it something to do
  std::atomic<int32_t> core;       // on which the owner last began to wait, counted from 1
  WakePipes::Address pipe;         // It replaces the futex while `sleeping` is kOnPipe.
};
inline constexpr uint32_t kOnPipe = 2;

}  // namespace shm

// Every rank has two sleepers: one for the thread that waits in an operation, and one, which Wakeup is about, for the
// engine's thread while messages are under way.
class ControlBlock final : public Peers, public Wakeup {
 public:
  static size_t bytes(int size);
  // `at` is zeroed, cache-line aligned, and shared by all members; `cores` is what all of them run on.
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
  void set_patience(const Patience& patience) override { patience_.store(patience.stopped, std::memory_order_relaxed); }
  void set_group(Peers* group, const std::vector<int>& ranks) override { group_ = group, group_ranks_ = ranks; }
  double silence(int rank) override;
  bool stopped(int rank) const override;
  Life life(int rank) override;
  // By a look at its process now.
  bool is_gone(int rank);

  void prepare() override;
  bool wait(double seconds) override;
  void notify() override;
  void shorten_sleep() override { sleeps_briefly_ = true; }
  int open_pipe() override { return pipes_.create(waiting_[rank()].pipe, world_rank(rank())); }
  void set_sleep(PipeSleep who, bool is_on) override;

  // For ranks that exceed a CPU quota. Their cores may be idle, so a yield returns at once and uses up the quota.
  void set_throttled() { throttled_ = true; }

  // Whether heavy fences reach this process, and what all found: true if they reach all members. Many ranks do without
  // them, since each one interrupts all cores, and so do ranks that often sleep for the network.
  bool reached() const { return reached_; }
  void set_all_reached(bool all) { all_reached_ = all && !table_ && !group_; }

  // Wakes the peer if it sleeps in an operation. To be called after what it waits for was stored.
  void notify(int peer) {
    light_fence(all_reached_);
    if (waiting_[peer].sleeping.load(std::memory_order_relaxed)) wake(waiting_[peer]);
  }
  // The same where it is a message of the users', which the engine's thread may wait for as well.
  void notify_of_message(int peer) {
    notify(peer);
    if (engine_[peer].sleeping.load(std::memory_order_relaxed)) wake(engine_[peer]);
  }
  // All the others that sleep in an operation, with one fence.
  void notify_all() {
    light_fence(all_reached_);
    for (int peer = 0; peer < size(); ++peer)
      if (peer != rank() && waiting_[peer].sleeping.load(std::memory_order_relaxed)) wake(waiting_[peer]);
  }
  // The same among many, where every rank calls it once it has seen what `root` has stored: each wakes a few others.
  void notify_below(int root);

  // Waits until ready() is true. `awaited` gives the ranks that are waited for (called only when the wait is long).
  // Raises the group's failure, PeerFailed, Timeout or Interrupted.
  template <class Ready, class Awaited>
  [[gnu::always_inline]] void wait_for(Ready&& ready, Awaited&& awaited, Deadline deadline) {
    show_core();
    if (spin(ready, kFirstLooks)) return;
    // A rank that has a core to itself keeps it: what else runs there would have it for a whole slice of time.
    // Beside a network's latency, however, a yield costs nothing, and what delivers a message may need the core.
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
  // Stored only when it changes, since peers read this line whenever they have something for this rank.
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
  // False if it is known without a look at each peer that none has left, ended or been stopped.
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
  const int sharers_;   // of a core, where many ranks are so crowded that waiting ones must keep off it; else 0
  int32_t core_ = 0;
  int yield_score_ = 0;
  bool sleeps_briefly_ = false;
  bool throttled_ = false;
  double next_migration_ = 0, migration_backoff_ = 0;
  double sleeps_until_ = 0;           // in place of yielding
  std::atomic<double> patience_{-1};  // with who is stopped, in seconds; below 0: until the deadline
  PeerStatus* const status_;
  shm::Sleeper *const waiting_, *const engine_;
  uint32_t prepared_ = 0;                     // notifications of the engine's thread at prepare()
  std::atomic<int32_t>* const on_core_;       // of many ranks: how many last began to wait on each core
  std::vector<Process> processes_;            // of few ranks
  std::unique_ptr<shm::ProcessTable> table_;  // of many
  Peers* group_ = nullptr;
  std::vector<int> group_ranks_;
  shm::WakePipes pipes_;
};

}  // namespace pycoll

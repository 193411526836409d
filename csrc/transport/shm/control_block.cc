#include "transport/shm/control_block.h"

#include <linux/futex.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <ctime>
#include <utility>

#include "transport/cgroup.h"
#include "transport/shm/migration.h"

namespace pycoll {
namespace {

// The seconds between two checks for failures in a long wait. A death on the node is raised within a few of them.
constexpr double kCheckInterval = 0.02, kLossCheckInterval = 0.004;  // the latter in groups that survive losses
// With more ranks per core than this, a yield makes all of them poll in turn. So they sleep at once, for kLookOfSharer
// seconds per rank on the core, and their checks together take a few percent of it.
constexpr int kMostYielding = 8;
constexpr double kLookOfSharer = 0.002, kLongestLook = 0.4;
constexpr double kBrief = 0.001;  // seconds
constexpr int kWoken = 4;         // by each rank in notify_below()
constexpr size_t kCountedCores = 2048;
constexpr int kYields = 1000;
// A yield this slow, in seconds, gives the core to another program, and a woken rank would get it back sooner. Each
// slow yield adds to a score and each fast one subtracts 1. At the limit, the rank sleeps for a while instead of
// yielding.
constexpr double kSlowYield = 0.001, kSleeps = 0.1;
constexpr int kSlowScore = 3, kScoreLimit = 15;
// Seconds between two looks for an idle core. Each takes some 10 µs, so they back off while the core stays shared.
constexpr double kFirstMigrationBackoff = 100e-6, kLongestMigrationBackoff = 5e-3;

const char* how_stopped(const Member& member) {
  return is_frozen(member.process.pid) ? "is stopped (frozen by its cgroup)" : "is stopped (SIGSTOP)";
}

// The block holds the first failure, then each rank's status and two sleepers. Large groups add the counts of ranks per
// core and the process table.
PeerStatus* status_at(std::byte* at) {
  return reinterpret_cast<PeerStatus*>(at + sizeof(FirstFailure));
}
shm::Sleeper* sleepers_at(std::byte* at, size_t size) {
  return reinterpret_cast<shm::Sleeper*>(status_at(at) + size);
}

}  // namespace

size_t ControlBlock::bytes(int size) {
  const size_t of_many = size > shm::kFewRanks ? kCountedCores * sizeof(int32_t) + shm::ProcessTable::bytes(size) : 0;
  return sizeof(FirstFailure) + size_t(size) * (sizeof(PeerStatus) + 2 * sizeof(shm::Sleeper)) + of_many;
}

ControlBlock::ControlBlock(std::byte* at, int rank, std::vector<Member> members, int cores)
    : Peers(rank, std::move(members), status_at(at) + rank, reinterpret_cast<FirstFailure*>(at)),
      crowded_(size() > cores),
      sharers_(size() > shm::kFewRanks && size() > kMostYielding * cores ? size() / std::max(cores, 1) : 0),
      status_(status_at(at)),
      waiting_(sleepers_at(at, size_t(size()))),
      engine_(waiting_ + size()),
      on_core_(reinterpret_cast<std::atomic<int32_t>*>(engine_ + size())) {
  if (size() > shm::kFewRanks) {
    table_ = std::make_unique<shm::ProcessTable>(reinterpret_cast<std::byte*>(on_core_ + kCountedCores), *this);
    return;
  }
  for (int peer = 0; peer < size(); ++peer)
    processes_.push_back(peer != rank && member(peer).process.pid ? Process(member(peer).process) : Process());
}

ControlBlock::~ControlBlock() {
  leave();
}

void ControlBlock::leave() {
  if (getpid() != pid_) return;  // a fork of the rank is not the rank
  if (status_[rank()].left.exchange(1)) return;
  if (table_) table_->note_news();
  // Large groups see it at their next check, or each leaving rank would wake all the rest.
  if (!table_) notify_others();
}

void ControlBlock::announce(const Failure& failure) {
  if (record(failure)) notify_others();
}

void ControlBlock::notify_others() {
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank()) notify_of_message(peer);
}

// A rank whose parent in this tree has died or is stopped sees what was stored at its next look.
void ControlBlock::notify_below(int root) {
  const int first = (rank() - root + size()) % size() * kWoken + 1;
  for (int child = first; child < std::min(first + kWoken, size()); ++child) notify((root + child) % size());
}

void ControlBlock::fence_before_sleep() const {
  table_ || group_ ? light_fence(false) : heavy_fence();
}

void ControlBlock::wake(shm::Sleeper& sleeper) {
  if (sleeper.sleeping.load(std::memory_order_acquire) == shm::kOnPipe) {
    const int owner = int(&sleeper - waiting_) % size();
    if (owner != rank()) pipes_.wake(member(owner).process.pid, waiting_[owner].pipe);
    return;
  }
  sleeper.notified.fetch_add(1, std::memory_order_release);
  syscall(SYS_futex, &sleeper.notified, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
}

void ControlBlock::sleep(shm::Sleeper& own, uint32_t notified, double seconds) {
  const timespec limit{time_t(seconds), long((seconds - double(time_t(seconds))) * 1e9)};
  syscall(SYS_futex, &own.notified, FUTEX_WAIT, notified, &limit, nullptr, 0);
}

void ControlBlock::doze(const std::function<bool()>& ready, double seconds) {
  shm::Sleeper& own = waiting_[rank()];
  own.sleeping.store(1, std::memory_order_relaxed);
  const uint32_t notified = own.notified.load(std::memory_order_acquire);
  fence_before_sleep();
  if (!ready()) sleep(own, notified, std::exchange(sleeps_briefly_, false) ? std::min(seconds, kBrief) : seconds);
  own.sleeping.store(0, std::memory_order_relaxed);
}

void ControlBlock::set_sleep(PipeSleep kind, bool is_on) {
  (kind == PipeSleep::engine ? engine_ : waiting_)[rank()].sleeping.store(is_on ? shm::kOnPipe : 0);
  if (is_on) light_fence(false);
}

void ControlBlock::prepare() {
  engine_[rank()].sleeping.store(1, std::memory_order_relaxed);
  prepared_ = engine_[rank()].notified.load(std::memory_order_acquire);
  fence_before_sleep();
}

bool ControlBlock::wait(double seconds) {
  shm::Sleeper& own = engine_[rank()];
  if (seconds > 0) sleep(own, prepared_, seconds);
  own.sleeping.store(0, std::memory_order_relaxed);
  return own.notified.load(std::memory_order_acquire) != prepared_;
}

void ControlBlock::notify() {
  for (shm::Sleeper* own : {&engine_[rank()], &waiting_[rank()]})
    if (own->sleeping.load()) wake(*own);
}

void ControlBlock::move_to(int32_t core) {
  if (table_ && !crowded_) {
    if (core_) on_core_[size_t(core_) % kCountedCores].fetch_sub(1, std::memory_order_relaxed);
    if (core) on_core_[size_t(core) % kCountedCores].fetch_add(1, std::memory_order_relaxed);
  }
  waiting_[rank()].core.store(core_ = core, std::memory_order_relaxed);
}

bool ControlBlock::shares_core() const {
  if (crowded_) return true;
  if (table_) return on_core_[size_t(core_) % kCountedCores].load(std::memory_order_relaxed) > 1;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank() && waiting_[peer].core.load(std::memory_order_relaxed) == core_) return true;
  return false;
}

// Tries to move this rank off a core that it shares with a peer, and returns true on success.
bool ControlBlock::try_to_migrate() {
  if (crowded_ || throttled_ || !may_migrate_ || in_background()) return false;
  const double now = Deadline::now();
  if (now < next_migration_) return false;
  if (now > next_migration_ + kLongestMigrationBackoff) migration_backoff_ = 0;
  migration_backoff_ = std::clamp(2 * migration_backoff_, kFirstMigrationBackoff, kLongestMigrationBackoff);
  next_migration_ = now + migration_backoff_;
  if (!shm::has_idle_core()) return false;
  move_to(0);  // The peer runs next, and must not follow.
  shm::leave_core();
  show_core();
  return !shares_core();
}

// Yields until ready(). Returns false after `seconds`, or if yielding does not pay.
bool ControlBlock::yield_until(const std::function<bool()>& ready, double seconds) {
  double now = Deadline::now();
  const double end = now + seconds;
  for (int i = 0; i < kYields && now < end && now >= sleeps_until_; ++i) {
    sched_yield();
    const double before = std::exchange(now, Deadline::now());
    yield_score_ = std::clamp(yield_score_ + (now - before >= kSlowYield ? kSlowScore : -1), 0, kScoreLimit);
    if (yield_score_ == kScoreLimit) sleeps_until_ = now + kSleeps;
    if (ready()) return true;
  }
  return false;
}

void ControlBlock::wait_long(const std::function<bool()>& ready, const std::function<std::vector<int>()>& awaited,
                             Deadline deadline, bool shares) {
  const double check_interval = patience_.load(std::memory_order_relaxed) < 0 ? kCheckInterval : kLossCheckInterval;
  const double yielding = throttled_ ? kBackgroundSpin : group_ ? kSpin : check_interval;
  if (shares && !sharers_ && !in_background() && yield_until(ready, yielding)) return;
  const double later_interval = std::clamp(sharers_ * kLookOfSharer, check_interval, kLongestLook);
  // The checks of ranks that began to wait together are staggered, and the first to find a death wakes all.
  for (double interval = check_interval + (later_interval - check_interval) * rank() / size(); !ready();
       interval = later_interval) {
    const double left = deadline.left();
    doze(ready, left > 0 ? std::min(interval, left) : interval);
    if (ready()) return;
    // A neighbour may only be waiting for a rank of another node.
    Peers& all = group_ ? *group_ : *this;
    std::vector<int> ranks = awaited();
    for (int& each : ranks) each = group_ ? group_ranks_[size_t(each)] : each;
    all.check(ranks, ready);
    all.poll_long_wait();
    if (all.is_overdue(deadline) && !ready()) all.expire(ranks);
  }
}

// True if the wait cannot end without this rank: it is waited for, or has not completed the collective under way.
bool ControlBlock::holds_up(int rank, const std::vector<int>& awaited) const {
  if (std::find(awaited.begin(), awaited.end(), rank) != awaited.end()) return true;
  return in_collective_ && int32_t(operation_ - status_[rank].completed.load(std::memory_order_acquire)) > 0;
}

bool ControlBlock::may_have_lost() {
  if (!table_) return true;
  table_->sweep();
  return table_->has_news();
}

bool ControlBlock::is_past_patience(int rank) {
  const double patience = patience_.load(std::memory_order_relaxed);
  if (patience < 0) return false;
  return table_ ? table_->seconds_stopped(rank) >= patience : processes_[size_t(rank)].stopped_for(patience);
}

void ControlBlock::check(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  if (is_any(awaited)) return check_any(ready);
  if (!may_have_lost()) return Peers::check(awaited, ready);
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank()) continue;
    const char* reason = has_left(peer) ? kLeft : end_of_process(peer);
    if (!reason && (!table_ || table_->stopped(peer)) && holds_up(peer, awaited) && is_past_patience(peer))
      reason = how_stopped(member(peer));
    if (reason && holds_up(peer, awaited) && !ready()) {
      if (const auto known = failure()) known->raise();
      fail(end_of(peer, reason));
    }
  }
  Peers::check(awaited, ready);
}

void ControlBlock::check_deaths(const std::function<bool()>& ready) {
  if (!may_have_lost()) return Peers::check({}, ready);
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank() || has_left(peer)) continue;
    const char* reason = end_of_process(peer);
    if (!reason && is_past_patience(peer)) reason = how_stopped(member(peer));
    if (!reason || has_left(peer) || ready()) continue;  // it may have left just before its process ended
    if (const auto known = failure()) known->raise();
    fail(end_of(peer, reason));
  }
  Peers::check({}, ready);
}

bool ControlBlock::is_gone(int rank) {
  if (table_) table_->inspect(rank);
  return has_left(rank) || end_of_process(rank);
}

bool ControlBlock::stopped(int rank) const {
  if (!table_) return processes_[size_t(rank)].stopped();
  table_->refresh(rank);
  return table_->stopped(rank);
}

double ControlBlock::silence(int rank) {
  if (table_) table_->sweep();
  return std::max(0.0, table_ ? table_->seconds_stopped(rank) : processes_[size_t(rank)].seconds_stopped());
}

ProcessLiveness ControlBlock::life(int rank) {
  if (table_) table_->sweep();
  if (has_left(rank) || end_of_process(rank)) return ProcessLiveness::gone;
  if (!(table_ ? table_->stopped(rank) : stopped(rank))) return ProcessLiveness::alive;
  const double patience = patience_.load(std::memory_order_relaxed);
  const double seconds = table_ ? table_->seconds_stopped(rank) : processes_[size_t(rank)].seconds_stopped();
  return patience >= 0 && seconds >= patience ? ProcessLiveness::silent : ProcessLiveness::stopped;
}

void ControlBlock::check_any(const std::function<bool()>& ready) {
  check_deaths(ready);
  int last = -1;  // the last peer that has left
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank()) continue;
    if (!has_left(peer)) return;
    last = peer;
  }
  if (last >= 0 && !ready()) fail(end_of(last, kLeft));
}

void ControlBlock::expire(const std::vector<int>& awaited) {
  // The rank waited for may itself wait for one that is stopped.
  for (int peer = 0; peer < size(); ++peer)
    if (holds_up(peer, awaited) && stopped(peer))
      fail(end_of(peer, is_frozen(member(peer).process.pid)
                            ? "is stopped (frozen by its cgroup) and the timeout expired"
                            : "is stopped (SIGSTOP or a debugger) and the timeout expired"));
  Peers::expire(awaited);
}

}  // namespace pycoll

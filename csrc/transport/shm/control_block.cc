#include "transport/shm/control_block.h"

#include <linux/futex.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <ctime>

#include "core/background.h"

namespace pycoll {
namespace {

// Between two looks around during a long wait. A death on the node is raised within a few of these.
constexpr double kLook = 0.02, kLookForLosses = 0.004;  // the latter where survivors go on, who wait for it
constexpr int kFewYields = 8;                           // between two looks at the clock
constexpr const char* kStopped = "is stopped (SIGSTOP)";

// What lies where: the first failure, then of each rank its status and its two sleepers.
PeerStatus* status_at(std::byte* at) {
  return reinterpret_cast<PeerStatus*>(at + sizeof(FirstFailure));
}
shm::Sleeper* sleepers_at(std::byte* at, size_t size) {
  return reinterpret_cast<shm::Sleeper*>(status_at(at) + size);
}

}  // namespace

size_t ControlBlock::bytes(int size) {
  return sizeof(FirstFailure) + size_t(size) * (sizeof(PeerStatus) + 2 * sizeof(shm::Sleeper));
}

ControlBlock::ControlBlock(std::byte* at, int rank, std::vector<Member> members, int cores)
    : Peers(rank, std::move(members), status_at(at) + rank, reinterpret_cast<FirstFailure*>(at)),
      status_(status_at(at)),
      waiting_(sleepers_at(at, size_t(size()))),
      engine_(waiting_ + size()) {
  // A rank that has a core to itself may spin; one that shares it must let the others run.
  const bool crowded = size() > cores;
  spins_ = crowded ? 20 : 4000;
  yields_ = 1000;
  for (int peer = 0; peer < size(); ++peer)
    processes_.push_back(peer != rank && member(peer).process.pid ? Process(member(peer).process) : Process());
}

ControlBlock::~ControlBlock() {
  leave();
}

void ControlBlock::leave() {
  if (getpid() != pid_) return;  // a fork of the rank is not the rank
  if (status_[rank()].left.exchange(1)) return;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank()) notify_of_message(peer);
}

void ControlBlock::announce(const Failure& failure) {
  if (!record(failure)) return;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank()) notify_of_message(peer);
}

void ControlBlock::wake(shm::Sleeper& sleeper) {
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
  heavy_fence();
  if (!ready()) sleep(own, notified, seconds);
  own.sleeping.store(0, std::memory_order_relaxed);
}

void ControlBlock::prepare() {
  engine_[rank()].sleeping.store(1, std::memory_order_relaxed);
  prepared_ = engine_[rank()].notified.load(std::memory_order_acquire);
  heavy_fence();
}

bool ControlBlock::wait(double seconds) {
  shm::Sleeper& own = engine_[rank()];
  if (seconds > 0) sleep(own, prepared_, seconds);
  own.sleeping.store(0, std::memory_order_relaxed);
  return own.notified.load(std::memory_order_acquire) != prepared_;
}

void ControlBlock::notify() {
  if (engine_[rank()].sleeping.load(std::memory_order_relaxed)) wake(engine_[rank()]);
}

void ControlBlock::wait_long(const std::function<bool()>& ready, const std::function<std::vector<int>()>& awaited,
                             Deadline deadline) {
  const double look = patience_.load(std::memory_order_relaxed) < 0 ? kLook : kLookForLosses;
  // Where others want this core, each yield gives it away for a whole slice of time, and many would be seconds.
  const Deadline first_look = Deadline::after(look);
  for (int i = in_background() ? yields_ : 0; i < yields_; ++i) {
    if (ready()) return;
    if (i % kFewYields == 0 && first_look.passed()) break;
    sched_yield();
  }
  while (!ready()) {
    doze(ready, std::min(look, deadline.left()));
    if (ready()) return;
    check(awaited(), ready);
    poll_interrupt();
    if (deadline.passed() && !ready()) expire(awaited());
  }
}

// True if the wait cannot end without this rank: it is waited for, or has not completed the collective under way.
bool ControlBlock::holds_up(int rank, const std::vector<int>& awaited) const {
  if (std::find(awaited.begin(), awaited.end(), rank) != awaited.end()) return true;
  return in_collective_ && int32_t(operation_ - status_[rank].completed.load(std::memory_order_acquire)) > 0;
}

void ControlBlock::check(const std::vector<int>& awaited, const std::function<bool()>& ready) {
  if (is_any(awaited)) return check_any(ready);
  const double patience = patience_.load(std::memory_order_relaxed);
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank()) continue;
    Process& process = processes_[size_t(peer)];
    const char* how = has_left(peer) ? kLeft : process.end();
    if (!how && patience >= 0 && holds_up(peer, awaited) && process.stopped_for(patience)) how = kStopped;
    if (how && holds_up(peer, awaited) && !ready()) {
      if (const auto known = failure()) known->raise();
      fail(end_of(peer, how));
    }
  }
  Peers::check(awaited, ready);
}

void ControlBlock::check_deaths(const std::function<bool()>& ready) {
  const double patience = patience_.load(std::memory_order_relaxed);
  for (int peer = 0; peer < size(); ++peer) {
    if (peer == rank() || has_left(peer)) continue;
    Process& process = processes_[size_t(peer)];
    const char* how = process.end();
    if (!how && patience >= 0 && process.stopped_for(patience)) how = kStopped;
    if (!how || has_left(peer) || ready()) continue;  // it may have left just before its process ended
    if (const auto known = failure()) known->raise();
    fail(end_of(peer, how));
  }
  Peers::check({}, ready);
}

Life ControlBlock::life(int rank) {
  if (has_left(rank) || processes_[size_t(rank)].end()) return Life::gone;
  if (!stopped(rank)) return Life::alive;
  const double patience = patience_.load(std::memory_order_relaxed);
  return patience >= 0 && processes_[size_t(rank)].seconds_stopped() >= patience ? Life::silent : Life::stopped;
}

void ControlBlock::check_any(const std::function<bool()>& ready) {
  check_deaths(ready);
  int last = -1;  // of those that have left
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
      fail(end_of(peer, "is stopped (SIGSTOP or a debugger) and the deadline passed"));
  Peers::expire(awaited);
}

}  // namespace pycoll

#include "transport/shm/control_block.h"

#include <linux/futex.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <ctime>
#include <utility>

namespace pycoll {
namespace {

// Between two looks around during a long wait. A death on the node is raised within a few of these.
constexpr double kLook = 0.02, kLookForLosses = 0.004;  // the latter where survivors go on, who wait for it
constexpr int kYields = 1000;
// Where many yields take so many seconds, another program gets the core in them; a rank that is woken gets it back
// sooner. Each slow yield adds to a score, each quick one takes 1 from it, and at the limit the rank sleeps for a while
// in place of yielding.
constexpr double kSlowYield = 0.001, kSleeps = 0.1;
constexpr int kSlowScore = 3, kScoreLimit = 15;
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
      crowded_(size() > cores),
      status_(status_at(at)),
      waiting_(sleepers_at(at, size_t(size()))),
      engine_(waiting_ + size()) {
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

bool ControlBlock::shares_core() const {
  if (crowded_) return true;
  for (int peer = 0; peer < size(); ++peer)
    if (peer != rank() && waiting_[peer].core.load(std::memory_order_relaxed) == core_) return true;
  return false;
}

// False if it has not come within so many seconds, or yielding does not pay.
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
  const double look = patience_.load(std::memory_order_relaxed) < 0 ? kLook : kLookForLosses;
  if (shares && !in_background() && yield_until(ready, look)) return;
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
  if (is_gone(rank)) return Life::gone;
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

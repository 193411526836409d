#include "device/launch_order.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <map>
#include <mutex>
#include <random>
#include <set>

#include "core/device_runtime.h"
#include "core/error.h"
#include "core/interrupt.h"

namespace pycoll {
namespace {

constexpr std::chrono::milliseconds kTurnLook{20};  // between two checks of signals, peers and the deadline

// The process's pending launches on one device.
struct LaunchQueue {
  std::mutex mutex;
  std::condition_variable changed;
  uint64_t clock = 0;                        // No stamp that the process has seen is later.
  std::multiset<LaunchOrder::Stamp> stamps;  // pending launches; ranks that are threads have equal stamps
  std::atomic<pid_t> loaded_by{0};           // the process that has loaded the kernels
};

LaunchQueue& launch_queue(Device device) {
  static std::mutex mutex;
  static auto& all = *new std::map<int, LaunchQueue>;  // Threads may outlive static objects.
  const std::lock_guard lock(mutex);
  return all[device.cuda];
}

// An operation's place in the queue, while this lives.
class LaunchTicket {
 public:
  LaunchTicket(LaunchQueue& queue, uint64_t proposer) : queue_(queue) {
    const std::lock_guard lock(queue_.mutex);
    place_ = queue_.stamps.insert({++queue_.clock, proposer});
  }
  ~LaunchTicket() {
    const std::lock_guard lock(queue_.mutex);
    queue_.stamps.erase(place_);
    queue_.changed.notify_all();
  }
  LaunchTicket(const LaunchTicket&) = delete;
  LaunchTicket& operator=(const LaunchTicket&) = delete;

  LaunchOrder::Stamp stamp() const { return *place_; }
  // A stamp only grows, and later proposals are larger: nothing gets ahead of one that is agreed and first.
  void move_to(LaunchOrder::Stamp agreed) {
    const std::lock_guard lock(queue_.mutex);
    auto entry = queue_.stamps.extract(place_);
    entry.value() = agreed;
    place_ = queue_.stamps.insert(std::move(entry));
    queue_.clock = std::max(queue_.clock, agreed.time);
    queue_.changed.notify_all();
  }
  bool is_first_within(std::chrono::milliseconds time) {
    std::unique_lock lock(queue_.mutex);
    return queue_.changed.wait_for(lock, time, [&] { return *queue_.stamps.begin() == *place_; });
  }

 private:
  LaunchQueue& queue_;
  std::multiset<LaunchOrder::Stamp>::iterator place_;
};

uint64_t draw_proposer() {
  std::random_device source;
  return std::uniform_int_distribution<uint64_t>()(source);
}

}  // namespace

LaunchOrder::LaunchOrder(Device device, Peers& peers) : device_(device), peers_(peers), proposer_(draw_proposer()) {}

void LaunchOrder::in_turn(const Largest& largest, Deadline deadline, const std::function<void()>& launch) {
  LaunchTicket ticket(launch_queue(device_), proposer_);
  ticket.move_to(largest(ticket.stamp()));
  deadline = deadline.renewed();
  while (!ticket.is_first_within(kTurnLook)) {
    poll_interrupt();
    peers_.check_deaths([] { return false; });
    PYCOLL_CHECK_AS(Timeout, !deadline.passed(), peers_.current(), ": rank ", peers_.world_rank(peers_.rank()),
                    " was still launching another communicator's collective on CUDA device ", device_.cuda,
                    " when the time was over");
  }
  launch();
}

void preload_kernels(Device device) {
  LaunchQueue& queue = launch_queue(device);
  if (queue.loaded_by == getpid()) return;
  try {
    device_runtime().load_kernels();
    queue.loaded_by = getpid();
  } catch (const DeviceError&) {
    // A kernel that cannot be loaded says so when it is launched, and NCCL's operations may need none.
  }
}

}  // namespace pycoll

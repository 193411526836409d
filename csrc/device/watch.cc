#include "device/watch.h"

#include <algorithm>
#include <chrono>
#include <future>

#include "core/error.h"

namespace pycoll {
namespace {

constexpr std::chrono::milliseconds kWatchLook{10};
// How long the driver gets to report that the device is done. It is less than the second after which a late kernel
// gives up.
constexpr std::chrono::milliseconds kAnswerWithin{500};

}  // namespace

DeviceWatch::~DeviceWatch() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  changed_.notify_all();
  for (std::thread* const thread : {&watcher_, &querier_})
    if (thread->joinable()) thread->join();
}

// NCCL's abort goes back to its thread's device, and would make a context on device 0. The thread chooses its own
// before the first launch, since it cannot while one blocks.
void DeviceWatch::start_watcher() {
  std::promise<void> device_set;
  const std::future<void> ready = device_set.get_future();
  watcher_ = std::thread([this, device_set = std::move(device_set)]() mutable {
    std::optional<RelaxedCapture> relaxed;
    try {
      device_runtime().use(device_);
      relaxed.emplace();
    } catch (const DeviceError&) {  // The other thread tells of a lost context.
    }
    device_set.set_value();
    watch_peers();
  });
  ready.wait();
}

// Starts or wakes the threads. It is called with the lock held, before there is more to monitor.
void DeviceWatch::wake() {
  for (int peer = int(processes_.size()); peer < peers_.size(); ++peer) {
    const ProcessId id = peers_.member(peer).process;
    processes_.push_back(peer != peers_.rank() && id.pid ? Process(id) : Process());
  }
  if (!watcher_.joinable()) start_watcher();
  if (!querier_.joinable()) querier_ = std::thread([this] { query_device(); });
  if (!watching()) changed_.notify_all();
}

void DeviceWatch::arm(Deadline deadline) {
  const std::lock_guard lock(mutex_);
  wake();
  launching_ = true;
  deadline_ = deadline.renewed();
}

void DeviceWatch::begin(DeviceStream& stream, Deadline deadline) {
  if (!end_) end_ = std::make_unique<DeviceEvent>();
  end_->record(stream.handle());
  const std::lock_guard lock(mutex_);
  wake();
  ++recorded_;
  answered_ = 0;
  launching_ = false;
  deadline_ = deadline.renewed();
  if (aborted_) peers_.failure()->raise();
}

void DeviceWatch::stay() {
  const std::lock_guard lock(mutex_);
  wake();
  staying_ = true;
  launching_ = false;
}

void DeviceWatch::disarm() {
  const std::lock_guard lock(mutex_);
  launching_ = false;
}

// Waits until there is something to monitor and the next check is due. Returns false once the threads are to end.
bool DeviceWatch::await_look(Lock& lock) {
  do {
    changed_.wait(lock, [this] { return stopping_ || watching(); });
    changed_.wait_for(lock, kWatchLook, [this] { return stopping_; });
  } while (!stopping_ && !watching());
  return !stopping_;
}

// A device that has failed needs no more queries: the other thread ends its waits, since the group has failed.
void DeviceWatch::query_device() try {
  const OnDevice on(device_);
  const RelaxedCapture relaxed;
  for (Lock lock(mutex_); await_look(lock);) {
    const uint64_t query = ++asked_, recorded = recorded_;
    const bool open = reached_ < recorded, staying = staying_;
    lock.unlock();
    const bool done = !open || end_->reached();
    if (open || staying) wait_.check_health();  // A kernel that has given up is done, too.
    lock.lock();
    if (done) reached_ = std::max(reached_, recorded);
    if (recorded == recorded_) answered_ = query;
    changed_.notify_all();
  }
} catch (...) {
  peers_.announce(Failure::from(std::current_exception()));
}

void DeviceWatch::watch_peers() {
  for (Lock lock(mutex_); await_look(lock);) {
    const std::optional<Failure> failure = peers_.failed() ? std::nullopt : verdict(lock);
    lock.unlock();
    if (failure) peers_.announce(*failure);
    lock.lock();
    if (!peers_.failed()) continue;
    aborted_ = true;
    launching_ = staying_ = false;
    reached_ = recorded_;
    lock.unlock();
    wait_.abort();
    lock.lock();
  }
}

// Returns the failure that applies unless the device has finished since the last query.
std::optional<Failure> DeviceWatch::suspicion() {
  const int own = peers_.world_rank(peers_.rank());
  for (int peer = 0; peer < peers_.size(); ++peer) {
    // A rank that has left has waited for its own device, so it has done its part of all that this one waits for.
    const char* const reason = peers_.has_left(peer) ? nullptr : processes_[size_t(peer)].end();
    if (!reason || peers_.has_left(peer)) continue;
    const Member& gone = peers_.member(peer);
    return Failure{Failure::Kind::peer_failed, gone.world_rank, gone.host, peers_.status(peer),
                   concat("rank ", gone.world_rank, " on host ", gone.host, ", pid ", gone.process.pid, ", ", reason,
                          " while the device of rank ", own, " waited for its; ", peers_.status(peer))};
  }
  if (!unfinished() || !deadline_.passed()) return {};
  return Failure{
      Failure::Kind::timeout, -1, "", "",
      concat("the CUDA device of rank ", own, " had not done its part of an operation when the time was over")};
}

// A peer may end once the operation is done, so the device is asked anew. A driver that does not answer is blocked.
std::optional<Failure> DeviceWatch::verdict(Lock& lock) {
  if (!suspicion()) return {};
  changed_.wait_for(lock, kAnswerWithin, [this, before = asked_] {
    return stopping_ || !watching() || (answered_ > before && !launching_);
  });
  return watching() && !stopping_ ? suspicion() : std::nullopt;
}

}  // namespace pycoll

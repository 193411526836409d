#include "device/watch.h"

#include <chrono>
#include <utility>

#include "core/error.h"

namespace pycoll {
namespace {

constexpr std::chrono::milliseconds kWatchLook{10};

}  // namespace

DeviceWatch::~DeviceWatch() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  changed_.notify_all();
  if (thread_.joinable()) thread_.join();
}

void DeviceWatch::start() {
  if (end_) return;
  end_ = std::make_unique<DeviceEvent>();
  for (int peer = 0; peer < peers_.size(); ++peer) {
    const ProcessId id = peers_.member(peer).process;
    processes_.push_back(peer != peers_.rank() && id.pid ? Process(id) : Process());
  }
  thread_ = std::thread([this] { loop(); });
}

void DeviceWatch::begin(DeviceStream& stream, Deadline deadline) {
  const std::lock_guard lock(mutex_);
  start();
  end_->record(stream.handle());
  deadline_ = deadline;
  if (!std::exchange(watching_, true)) changed_.notify_all();
}

void DeviceWatch::stay() {
  const std::lock_guard lock(mutex_);
  start();
  staying_ = true;
  if (!std::exchange(watching_, true)) changed_.notify_all();
}

void DeviceWatch::loop() {
  const OnDevice on(device_);
  const RelaxedCapture relaxed;
  std::unique_lock lock(mutex_);
  while (!stopping_) {
    changed_.wait(lock, [this] { return stopping_ || watching_; });
    changed_.wait_for(lock, kWatchLook, [this] { return stopping_; });
    if (!stopping_) watching_ = goes_on();
  }
}

// False once there is nothing more to look after.
bool DeviceWatch::goes_on() {
  try {
    const auto done = [this] { return !staying_ && end_->reached(); };
    if (done()) return false;
    for (int peer = 0; peer < peers_.size() && !peers_.failed(); ++peer) {
      // Who has left has been waited for by its own device; it was there for all that this one waits for.
      const char* const how = peers_.has_left(peer) ? nullptr : processes_[size_t(peer)].end();
      if (!how || peers_.has_left(peer) || done()) continue;
      const Member& gone = peers_.member(peer);
      peers_.announce({Failure::Kind::peer_failed, gone.world_rank, gone.host, peers_.status(peer),
                       concat("rank ", gone.world_rank, " on host ", gone.host, ", pid ", gone.process.pid, ", ", how,
                              " while the device of rank ", peers_.world_rank(peers_.rank()), " waited for its; ",
                              peers_.status(peer))});
    }
    if (deadline_.passed() && !peers_.failed() && !end_->reached())
      peers_.announce({Failure::Kind::timeout, -1, "", "",
                       concat("the CUDA device of rank ", peers_.world_rank(peers_.rank()),
                              " had not done its part of an operation when the time was over")});
    if (!peers_.failed()) {
      wait_.look();
      return true;
    }
  } catch (...) {  // the device's
    peers_.announce(Failure::from(std::current_exception()));
  }
  wait_.abort();
  return false;
}

}  // namespace pycoll

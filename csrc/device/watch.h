// A watchdog for a device that waits for other ranks' devices: a kernel cannot see that a process has ended.
//
// A launch can block in the driver until a waiting kernel ends, and the CUDA calls of other threads with it. So the
// thread that ends such waits makes no CUDA call then, but NCCL's abort. A second thread queries the device.
// Kernels also time out by themselves, even in a graph.
#pragma once
#include <condition_variable>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "core/device_stream.h"
#include "transport/peers.h"
#include "transport/process.h"

namespace pycoll {

// The interface to something in which a device waits for other ranks' devices.
class DeviceWait {
 public:
  virtual ~DeviceWait() = default;
  // Raises the wait's error, if there is one. It may block.
  virtual void check_health() {}
  // Ends all waits of this rank's devices.
  virtual void abort() = 0;
};

class DeviceWatch {
 public:
  DeviceWatch(Peers& peers, Device device, DeviceWait& wait) : peers_(peers), device_(device), wait_(wait) {}
  ~DeviceWatch();

  // Starts monitoring, before an operation's first launch. If a peer's process ends, the group fails or the deadline
  // passes, all ranks are told and the device's waits are aborted. One of the next three calls must follow.
  void arm(Deadline deadline);
  // Keeps monitoring until the stream has finished its current work. Raises the group's failure if the device's waits
  // have already been aborted.
  void begin(DeviceStream& stream, Deadline deadline);
  // Keeps monitoring for this object's lifetime, since the user may launch a captured graph at any time.
  void stay();
  // Stops monitoring a launch, because the operation has raised.
  void disarm();

 private:
  using Lock = std::unique_lock<std::mutex>;

  bool unfinished() const { return launching_ || reached_ < recorded_; }
  bool watching() const { return unfinished() || staying_; }
  void start_watcher();
  void wake();
  bool await_look(Lock& lock);
  void query_device();
  void watch_peers();
  std::optional<Failure> suspicion();
  std::optional<Failure> verdict(Lock& lock);

  Peers& peers_;
  const Device device_;
  DeviceWait& wait_;
  std::unique_ptr<DeviceEvent> end_;  // made before `recorded_` first grows
  std::mutex mutex_;                  // It guards what follows.
  std::condition_variable changed_;
  uint64_t recorded_ = 0, reached_ = 0;  // how often `end_` was recorded, and reached
  uint64_t asked_ = 0, answered_ = 0;    // the last query, and the last one answered since the last record
  Deadline deadline_ = Deadline::after(0);
  bool launching_ = false, staying_ = false, aborted_ = false, stopping_ = false;
  std::vector<Process> processes_;  // by peer
  std::thread watcher_, querier_;
};

}  // namespace pycoll

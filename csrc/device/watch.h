// Looks after a device that waits for other ranks' devices: a kernel cannot see that a process has ended.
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

// Where a device waits for other ranks' devices.
class DeviceWait {
 public:
  virtual ~DeviceWait() = default;
  // Raises what has failed there, if something has. It may block.
  virtual void look() {}
  // This rank's devices wait for nobody any more.
  virtual void abort() = 0;
};

class DeviceWatch {
 public:
  DeviceWatch(Peers& peers, Device device, DeviceWait& wait) : peers_(peers), device_(device), wait_(wait) {}
  ~DeviceWatch();

  // Before an operation's first launch. From now on, if a peer's process ends, or the group fails, or the deadline
  // passes, all are told, and the device waits no more. One of the next three follows.
  void arm(Deadline deadline);
  // The same until the stream is done with what it has been given so far. Raises the group's failure if the device's
  // waits have been ended by now.
  void begin(DeviceStream& stream, Deadline deadline);
  // The same as long as this lives: kernels of captured graphs run when the user wants it.
  void stay();
  // The operation has raised.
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
  std::mutex mutex_;                  // of what follows
  std::condition_variable changed_;
  uint64_t recorded_ = 0, reached_ = 0;  // how often `end_` was
  uint64_t asked_ = 0, answered_ = 0;    // the last query, and the last one answered since the last record
  Deadline deadline_ = Deadline::after(0);
  bool launching_ = false, staying_ = false, aborted_ = false, stopping_ = false;
  std::vector<Process> processes_;  // of the peers
  std::thread watcher_, querier_;
};

}  // namespace pycoll

// The CUDA devices that a communicator's arrays have been on.
#pragma once
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "comm/cuda/device_collectives.h"
#include "comm/p2p/passage.h"
#include "core/work.h"

namespace pycoll {

class Devices final : public Outboxes {
 public:
  Devices(std::shared_ptr<Transport> world, std::shared_ptr<Transport> node, Transport& handshakes,
          const Planning& planning, std::vector<int> node_of);
  ~Devices() override;

  const Planning& planning() const { return planning_; }
  // Only before the first call on a device.
  void set_order(const SumOrder& order) { planning_.set_order(order); }
  // Made when it is first asked for.
  DeviceCollectives& at(Device device);
  void run(Call& call, Deadline deadline);
  // Lets the Work of an asynchronous call end when its kernels have. `kept` lives until then at most.
  void attach(const Call& call, Work& work, std::shared_ptr<void> kept);
  // Waits until the devices have finished every collective that has returned, and raises if one has failed.
  void await(double timeout);
  bool is_used() const { return used_.load(std::memory_order_relaxed); }
  // Where this rank puts the parts of a message from `device` to `peer`; empty if they go through the host.
  Bytes outbox(int peer, Device device);
  bool fetch(int peer, size_t offset, Buffer to, Deadline deadline) override;
  // Returns when the devices no longer use it.
  void release_region(uint32_t id);
  // Waits until all are done with their operations, each until the deadline, and frees their memory.
  void close(Deadline deadline);
  void abandon();

 private:
  int place_of(int rank) const;

  const std::shared_ptr<Transport> world_, node_;
  Transport& handshakes_;
  Planning planning_;
  const std::vector<int> node_of_;
  std::shared_ptr<NodeMemories> memories_ = std::make_shared<NodeMemories>();
  std::mutex mutex_;                                       // guards the map and `enqueued_`
  std::map<int, std::unique_ptr<DeviceCollectives>> all_;  // by their numbers
  Device last_;                                            // that had an operation
  std::optional<std::pair<Device, Deadline>> enqueued_;    // the last collective, until await() takes it
  std::atomic<bool> used_{false};
};

}  // namespace pycoll

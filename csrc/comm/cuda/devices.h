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
  // Returns the collectives of a device, and creates them on first use.
  DeviceCollectives& at(Device device);
  void run(Call& call, Deadline deadline);
  // Adds the collectives that run() has enqueued to what precedes a call on another stream.
  void order_before(Call& call);
  // Makes the Work of an asynchronous call end when its kernels have. `kept` is released by then at the latest.
  void attach(const Call& call, Work& work, std::shared_ptr<void> kept);
  // Waits until the devices have finished every collective that has returned, and raises if one has failed.
  void await(double timeout);
  bool is_used() const { return used_.load(std::memory_order_relaxed); }
  // Returns the memory in which this rank leaves message parts from `device` for `peer`. It is empty if they go through
  // the host.
  Bytes outbox(int peer, Device device);
  bool fetch(int peer, size_t offset, Buffer to, Deadline deadline) override;
  // Removes a zero-copy region, and waits until the devices no longer use it.
  void release_region(uint32_t id);
  // Waits until each device has finished or the deadline has passed, and frees the devices' memory.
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
  std::map<int, std::unique_ptr<DeviceCollectives>> all_;  // by device number
  Device last_;                                            // the device of the last operation
  std::optional<std::pair<Device, Deadline>> enqueued_;    // the last collective, until await() takes it
  std::atomic<bool> used_{false};
};

}  // namespace pycoll

// Collectives among the GPUs of a node, through buffers in which their kernels synchronize and exchange arrays. The
// devices wait for each other; the hosts run the barriers only where ranks time-share a device.
#pragma once
#include <functional>
#include <memory>
#include <vector>

#include "core/buffer.h"
#include "core/device_stream.h"
#include "device/launch_order.h"
#include "device/node_memory.h"
#include "device/watch.h"
#include "transport/shared_devices.h"
#include "transport/transport.h"

namespace pycoll {

class DeviceBounce final : public SharedDevices {
 public:
  DeviceBounce(Transport& node, DeviceStream& stream, std::shared_ptr<NodeMemories> memories)
      : node_(node),
        stream_(stream),
        memories_(std::move(memories)),
        order_(stream.device(), node.peers()),
        watch_(node.peers(), stream.device(), *memories_) {}

  int rank() const { return node_.rank(); }
  // Begins an operation; all ranks call it. `devices` has every rank's device, and `captured` says whether any rank is
  // capturing a CUDA graph.
  void begin(const std::vector<Device>& devices, bool captured, Deadline deadline);
  void begin(Deadline deadline) override;

  // Returns what a kernel needs to work with those of the other ranks on arrays that they reach in place. show() does
  // the same for short arrays, which each rank first copies to its stage, and fills `inputs` with those addresses by
  // rank.
  DeviceExchange exchange(Deadline deadline) const;
  DeviceExchange show(ConstBuffer own, std::vector<const std::byte*>& inputs, Deadline deadline) const;
  static constexpr size_t kMostShown = NodeMemory::kHalfStage;
  // Returns the longest array for show(). It is less without peer access, where each rank reads all over its bus.
  size_t most_shown() const { return memory_->is_in_host() ? 16 << 10 : kMostShown; }

  // Calls `launch` with the exchange, or with an empty one if the hosts do the copying and the barriers.
  void run(const DeviceExchange& exchange, Deadline deadline, const std::function<void(const DeviceExchange&)>& launch);
  void run(const DeviceRouting& routing, Deadline deadline) override;

  // Whether the hosts run the barriers, in which case kernels cannot use the inboxes themselves.
  bool hosts_wait() const { return hosts_wait_; }
  std::byte* inbox(int rank) const { return memory_->inbox(rank); }
  // Counts the bytes that the routing sends to peers.
  void account(const DeviceRouting& routing);

  // Ends an operation by monitoring the peers until the stream has finished it. After graph capture, they are monitored
  // for good, since the graph may be launched at any time.
  void watch(Deadline deadline, bool captured) {
    if (memory_) captured ? watch_.stay() : watch_.begin(stream_, deadline);
  }
  // Stops the monitoring, in place of watch(), if the operation has raised.
  void disarm() { watch_.disarm(); }

 private:
  void launch_waiting(Deadline deadline, const std::function<void()>& launch);
  void host_barrier(Deadline deadline);

  Transport& node_;
  DeviceStream& stream_;
  const std::shared_ptr<NodeMemories> memories_;
  NodeMemory* memory_ = nullptr;  // that of the current operation
  bool hosts_wait_ = false;       // in the current operation
  bool captured_ = false;         // Some rank is capturing a graph.
  LaunchOrder order_;
  DeviceWatch watch_;
};

}  // namespace pycoll

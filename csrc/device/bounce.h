// The devices of a node's ranks: what their kernels meet in and pass arrays through. The devices wait for each other;
// the hosts do that for them only where ranks take turns on a device.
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
  // At the start of an operation, by all ranks. devices: of all, if they have told each other. captured: by any rank.
  void begin(const std::vector<Device>& devices, bool captured, Deadline deadline);
  void begin(Deadline deadline) override;

  // What a kernel needs to work together with those of the other ranks, on arrays that they reach where they are; or
  // on short ones, of which each rank shows its own at first. `inputs` gets where they then are, by rank.
  DeviceExchange exchange(Deadline deadline) const;
  DeviceExchange show(ConstBuffer own, std::vector<const std::byte*>& inputs, Deadline deadline) const;
  static constexpr size_t kMostShown = NodeMemory::kHalfStage;
  // Without peer access every rank would read all shown arrays over its bus, its own too.
  size_t most_shown() const { return memory_->is_in_host() ? 16 << 10 : kMostShown; }

  // Calls `launch` with the exchange, or with an empty one if the hosts do what it asks for.
  void run(const DeviceExchange& exchange, Deadline deadline, const std::function<void(const DeviceExchange&)>& launch);
  void run(const DeviceRouting& routing, Deadline deadline) override;

  // For kernels that use the inboxes themselves, which they cannot while the hosts run the barriers.
  bool hosts_wait() const { return hosts_wait_; }
  std::byte* inbox(int rank) const { return memory_->inbox(rank); }
  // Counts the bytes that the routing sends to peers.
  void account(const DeviceRouting& routing);

  // At the end of an operation: until the stream has come here, somebody looks whether its peers are still there. After
  // one that was captured into a graph, from now on: nobody knows when the graph is launched.
  void watch(Deadline deadline, bool captured) {
    if (memory_) captured ? watch_.stay() : watch_.begin(stream_, deadline);
  }
  // In its place, if the operation has raised.
  void disarm() { watch_.disarm(); }

 private:
  void launch_waiting(Deadline deadline, const std::function<void()>& launch);
  void host_barrier(Deadline deadline);

  Transport& node_;
  DeviceStream& stream_;
  const std::shared_ptr<NodeMemories> memories_;
  NodeMemory* memory_ = nullptr;  // of the operation
  bool hosts_wait_ = false;       // in the operation
  bool captured_ = false;         // by some rank
  LaunchOrder order_;
  DeviceWatch watch_;
};

}  // namespace pycoll

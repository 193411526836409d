#include "device/bounce.h"

#include <algorithm>
#include <cstring>

#include "transport/shared_memory.h"

namespace pycoll {

void DeviceBounce::begin(const std::vector<Device>& devices, bool captured, Deadline deadline) {
  captured_ = captured;
  memory_ = &memories_->of(devices, node_, deadline);
  hosts_wait_ = memory_->takes_turns() && !captured;
}

void DeviceBounce::begin(Deadline deadline) {
  SharedMemory& host = *node_.shared();
  const Arrivals arrivals = host.arrivals();
  const Device own = stream_.device();
  std::memcpy(arrivals[node_.rank()].payload, &own, sizeof own);
  host.barrier(deadline);
  std::vector<Device> devices(size_t(node_.size()));
  for (int peer = 0; peer < node_.size(); ++peer)
    std::memcpy(&devices[size_t(peer)], arrivals[peer].payload, sizeof own);
  begin(devices, false, deadline);
}

DeviceExchange DeviceBounce::exchange(Deadline deadline) const {
  return {.meeting = memory_->meeting(deadline), .closes = true};
}

DeviceExchange DeviceBounce::show(ConstBuffer own, std::vector<const std::byte*>& inputs, Deadline deadline) const {
  inputs.clear();
  for (int peer = 0; peer < node_.size(); ++peer) inputs.push_back(memory_->stage(peer));
  return {.meeting = memory_->meeting(deadline),
          .shown = own.data,
          .stage = memory_->stage(node_.rank()),
          .shown_bytes = own.bytes(),
          .half = NodeMemory::kHalfStage};
}

// Launches a kernel that waits for those of the other ranks. One that is captured into a graph is launched by the user.
void DeviceBounce::launch_waiting(Deadline deadline, const std::function<void()>& launch) {
  if (captured_) return launch();
  SharedMemory& host = *node_.shared();
  const auto largest = [&](LaunchOrder::Stamp stamp) {
    const Arrivals arrivals = host.arrivals();
    std::memcpy(arrivals[rank()].payload, &stamp, sizeof stamp);
    host.barrier(deadline);
    for (int peer = 0; peer < node_.size(); ++peer) {
      LaunchOrder::Stamp proposed;
      std::memcpy(&proposed, arrivals[peer].payload, sizeof proposed);
      stamp = std::max(stamp, proposed);
    }
    return stamp;
  };
  host.barrier(deadline);  // Some rank may have been blocked in a CUDA call since they last met.
  order_.in_turn(largest, deadline, [&] {
    watch_.arm(deadline);
    launch();
  });
}

// Synchronizes the ranks on the hosts. Where they time-share a device, a kernel that waited for another rank's would
// block that one for a whole time slice. An operation also begins and ends with this barrier, since graphs track on the
// device which half of the buffers is next, and may be using either one.
void DeviceBounce::host_barrier(Deadline deadline) {
  stream_.synchronize(deadline, "a collective of ranks that share a device");
  node_.shared()->barrier(deadline);
}

void DeviceBounce::run(const DeviceExchange& exchange, Deadline deadline,
                       const std::function<void(const DeviceExchange&)>& launch) {
  if (!hosts_wait_) return launch_waiting(deadline, [&] { launch(exchange); });
  host_barrier(deadline);
  if (exchange.half) {
    if (exchange.shown_bytes)
      device_runtime().copy(exchange.stage, exchange.shown, exchange.shown_bytes, stream_.handle());
    host_barrier(deadline);
  }
  launch({});
  host_barrier(deadline);
}

void DeviceBounce::account(const DeviceRouting& routing) {
  for (int peer = 0; peer < node_.size(); ++peer) {
    const bool gets_result = routing.sources && (routing.receivers >> peer & 1);
    if (peer != rank()) node_.account(routing.sent[peer].bytes + (gets_result ? routing.reduced : 0));
  }
}

void DeviceBounce::run(const DeviceRouting& routing, Deadline deadline) {
  const size_t ranks = size_t(node_.size());
  DevicePipeline pipeline{.meeting = memory_->meeting(deadline), .routing = routing, .meets = !hosts_wait_};
  pipeline.slot = DevicePipeline::kRegionBytes / ranks / DevicePipeline::kTileBytes * DevicePipeline::kTileBytes;
  for (int peer = 0; peer < node_.size(); ++peer) pipeline.inboxes[peer] = inbox(peer);
  pipeline.own = memory_->own_inbox();
  if (const uint64_t self = uint64_t(1) << rank(); memory_->is_in_host() && ranks > 1 && (routing.receivers & ~self))
    pipeline.routing.receivers = (routing.receivers & self) | uint64_t(1) << size_t(rank() + 1) % ranks;
  account(routing);
  const uint32_t steps = pipeline.steps();
  const auto launch = [&] { device_runtime().run_pipeline(pipeline, stream_.handle()); };
  pipeline.end_step = steps;
  if (!hosts_wait_) return launch_waiting(deadline, launch);
  for (; pipeline.first_step < steps; ++pipeline.first_step) {
    host_barrier(deadline);
    pipeline.end_step = pipeline.first_step + 1;
    launch();
  }
  host_barrier(deadline);
}

}  // namespace pycoll

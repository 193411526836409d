#include "comm/cuda/devices.h"

namespace pycoll {
namespace {

constexpr double kLastUse = 60;  // seconds that operations on memory that all ranks have dropped may still take

// A kernel also ends when it times out, or when a peer's has. The failure is announced before kernels are aborted.
void raise_failure(std::initializer_list<Transport*> transports, NodeMemories* memories) {
  for (Transport* transport : transports)
    if (const auto failure = transport ? transport->peers().failure() : std::nullopt) failure->raise();
  if (memories) memories->look();
}

}  // namespace

Devices::Devices(std::shared_ptr<Transport> world, std::shared_ptr<Transport> node, Transport& handshakes,
                 const Planning& planning, std::vector<int> node_of)
    : world_(std::move(world)),
      node_(std::move(node)),
      handshakes_(handshakes),
      planning_(planning),
      node_of_(std::move(node_of)) {
  if (world_->size() > int(DeviceMeeting::kMostRanks)) planning_.medium = algo::Medium::messages;
}

// Any thread may drop a communicator, and to free memory there would make a context on that thread's device.
Devices::~Devices() {
  for (auto& [number, device] : all_) {
    const OnDevice on(Device{int16_t(number)}, std::nothrow);
    device.reset();
  }
  const OnDevice on(last_, std::nothrow);
  memories_.reset();
}

DeviceCollectives& Devices::at(Device device) {
  const std::lock_guard lock(mutex_);
  std::unique_ptr<DeviceCollectives>& found = all_[device.cuda];
  if (!found) {
    const OnDevice on(device);
    found = std::make_unique<DeviceCollectives>(device, Routes{*world_, node_.get(), &handshakes_}, planning_, node_of_,
                                                memories_);
  }
  return *found;
}

// Devices of different ranks wait for each other in the order of operations, and those of one rank are in no order.
void Devices::run(Call& call, Deadline deadline) {
  if (last_ != call.device && !last_.is_host()) at(last_).finish(deadline);
  last_ = call.device;
  at(call.device).run(call, deadline);
  if (call.ordering->host_waits) raise_failure({(node_ ? node_ : world_).get()}, memories_.get());
  if (call.ordering->captured) return;
  const std::lock_guard lock(mutex_);
  enqueued_ = {call.device, deadline};
  used_ = true;
}

void Devices::attach(const Call& call, Work& work, std::shared_ptr<void> kept) {
  call.ordering->detach(call.device);
  call.ordering->asynchronous = true;
  call.ordering->kept = std::move(kept);
  work.set_end(call.ordering->end, [world = world_, node = node_, memories = std::weak_ptr(memories_)] {
    raise_failure({world.get(), node.get()}, memories.lock().get());
  });
}

// run() changes the device only when the one before is done, so it is enough to wait for the last one.
void Devices::await(double timeout) {
  std::unique_lock lock(mutex_);
  const auto last = std::exchange(enqueued_, std::nullopt);
  lock.unlock();
  if (!last) return;
  const OnDevice on(last->first);
  DeviceEvent end;
  end.record(at(last->first).stream().handle());
  end.wait(Deadline::after(std::max(timeout, last->second.left())), "continue");
  raise_failure({node_.get(), world_.get()}, memories_.get());
}

void Devices::release_region(uint32_t id) {
  std::vector<const DeviceStream*> streams;
  {
    const std::lock_guard lock(mutex_);
    for (const auto& [number, device] : all_) {
      device->zero_copy().release_region(id);
      streams.push_back(&device->stream());
    }
  }
  for (const DeviceStream* stream : streams) {  // without the lock, which the device's next operation needs
    try {
      const OnDevice on(stream->device());
      DeviceEvent end;
      end.record(stream->handle());
      end.wait(Deadline::after(kLastUse), "empty");
    } catch (const DeviceError&) {  // it has failed, and nothing runs there any more
    }
  }
}

void Devices::close(Deadline deadline) {
  for (const auto& [number, device] : all_) device->close(deadline);
}

void Devices::abandon() {
  for (const auto& [number, device] : all_) device->abandon();
}

}  // namespace pycoll

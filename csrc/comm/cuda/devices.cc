#include "comm/cuda/devices.h"

#include <algorithm>

namespace pycoll {
namespace {

// The longest wait, in seconds, for operations on memory that all ranks have dropped.
constexpr double kRegionReleaseTimeout = 60;

// Raises the group's failure, if there is one. A kernel also ends when it or a peer's kernel times out, and the failure
// is announced before kernels are aborted.
void raise_failure(std::initializer_list<Transport*> transports, NodeMemories* memories) {
  for (Transport* transport : transports)
    if (const auto failure = transport ? transport->peers().failure() : std::nullopt) failure->raise();
  if (memories) memories->check_health();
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

// Finishes the previous device before it switches to another. Ranks wait for each other in the order of operations, but
// nothing orders the devices of one rank.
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

void Devices::order_before(Call& call) try {
  if (last_.is_host()) return;
  const OnDevice on(last_);
  const RelaxedCapture relaxed;
  call.ordering->begins.emplace_back(std::make_shared<DeviceEvent>())->record(at(last_).stream().handle());
} catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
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

// Returns a rank's index on its node.
int Devices::place_of(int rank) const {
  return int(std::count(node_of_.begin(), node_of_.begin() + rank, node_of_[size_t(rank)]));
}

Bytes Devices::outbox(int peer, Device device) {
  const NodeMemory* const memory = memories_->first();
  const int rank = world_->rank();
  if (!memory || memory->device() != device || node_of_[size_t(peer)] != node_of_[size_t(rank)]) return {};
  return memory->outbox(place_of(rank), place_of(peer));
}

bool Devices::fetch(int peer, size_t offset, Buffer to, Deadline deadline) {
  const NodeMemory* const memory = memories_->first();
  if (!memory) return false;
  const Bytes outbox = memory->outbox(place_of(peer), place_of(world_->rank()));
  PYCOLL_CHECK_AS(TransportError, offset <= outbox.size() && to.bytes() <= outbox.size() - offset, "recv: rank ",
                  world_->peers().world_rank(world_->rank()), " got a damaged header of a message's part");
  const auto copy = [&](Device device, std::byte* place, const std::byte* from) {
    DeviceStream& stream = at(device).stream();
    const OnStream on(&stream);
    // A copy of pageable memory would wait for the stream without a deadline.
    if (to.device != memory->device()) stream.synchronize(deadline, "recv");
    device_runtime().copy(place, from, to.bytes(), stream.handle());
    stream.synchronize(deadline, "recv");
  };
  // Only one of this rank's devices has the peer's memory open.
  std::vector<std::byte> between(to.device.is_host() || to.device == memory->device() ? 0 : to.bytes());
  copy(memory->device(), between.empty() ? to.data : between.data(), outbox.data() + offset);
  if (!between.empty()) copy(to.device, to.data, between.data());
  return true;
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
  for (const DeviceStream* stream : streams) {  // The lock is released, because the device's next operation needs it.
    try {
      const OnDevice on(stream->device());
      DeviceEvent end;
      end.record(stream->handle());
      end.wait(Deadline::after(kRegionReleaseTimeout), "empty");
    } catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
    }
  }
}

void Devices::close(Deadline deadline) {
  bool are_done = true;
  for (const auto& [number, device] : all_) are_done &= device->close(deadline);
  if (are_done) memories_->clear();
}

void Devices::abandon() {
  for (const auto& [number, device] : all_) device->abandon();
}

}  // namespace pycoll

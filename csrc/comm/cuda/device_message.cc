#include "comm/cuda/device_message.h"

#include <algorithm>

namespace pycoll {

DeviceMessage::DeviceMessage(const Call& call, DeviceCollectives& device, double timeout)
    : call_(call), on_host_(call), device_(device), timeout_(timeout) {
  on_host_.device = {};
  on_host_.passage = this;
  on_host_.ordering = nullptr;
  on_host_.owner.reset();
  const OnStream on(&device_.stream());
  call_.ordering->begin(device_.stream());
  if (call_.in.count) {
    const size_t bytes = call_.in.bytes();
    const Buffer staged{device_.pinned().take(bytes), call_.in.count, call_.in.dtype};
    on_host_.in = staged;
    const auto stream = device_.stream().handle();
    for (size_t at = 0; at < bytes; at += kPart) {
      device_runtime().copy(staged.data + at, call_.in.data + at, std::min(kPart, bytes - at), stream);
      copied_.emplace_back(std::make_unique<DeviceEvent>())->record(stream);
    }
  }
  if (call_.out.count) on_host_.out = {device_.pinned().take(call_.out.bytes()), call_.out.count, call_.out.dtype};
}

void DeviceMessage::await(size_t bytes) {
  const OnDevice on(call_.device);
  copied_[(bytes - 1) / kPart]->wait(Deadline::after(timeout_), name_of(call_.kind));
}

void DeviceMessage::land(size_t bytes) {
  if (bytes == landed_) return;
  const OnStream on(&device_.stream());
  device_runtime().copy(call_.out.data + landed_, on_host_.out.data + landed_, bytes - landed_,
                        device_.stream().handle());
  landed_ = bytes;
}

void DeviceMessage::finish() {
  const OnStream on(&device_.stream());
  land(call_.out.bytes());  // what had come before it was asked for
  const Deadline deadline = Deadline::after(timeout_);
  call_.ordering->finish(device_.stream(), deadline, name_of(call_.kind));
  if (call_.out.count) device_.stream().synchronize(deadline, name_of(call_.kind));  // its memory is used again
  if (call_.in.count) device_.pinned().give_back(const_cast<std::byte*>(on_host_.in.data), call_.in.bytes());
  if (call_.out.count) device_.pinned().give_back(on_host_.out.data, call_.out.bytes());
}

}  // namespace pycoll

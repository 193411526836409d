#include "comm/cuda/device_message.h"

#include <algorithm>

namespace pycoll {
namespace {

constexpr size_t kPinnedParts = 4, kOutboxParts = 2;  // under way in each direction

}  // namespace

// A short send bypasses the outbox, which only the receiver can empty, because it has to complete without the receiver.
DeviceMessage::DeviceMessage(const Call& call, Devices& devices, double timeout)
    : call_(call),
      on_host_(call),
      device_(devices.at(call.device)),
      timeout_(timeout),
      outbox_(call.in.bytes() > Transport::kShortSend ? devices.outbox(call.root, call.device) : Bytes()) {
  on_host_.device = {};
  on_host_.passage = this;
  on_host_.ordering = nullptr;
  on_host_.owner.reset();
  const OnStream on(&device_.stream());
  device_.begin(call_.ordering);
  if (!sends_parts()) start_copies();
}

// Starts copying as many parts as there is room for.
void DeviceMessage::start_copies() {
  const size_t most = outbox_.empty() ? kPart : outbox_.size() / kOutboxParts, all = call_.in.bytes();
  while (staged_ < all && leaving_.size() < (outbox_.empty() ? kPinnedParts : kOutboxParts)) {
    const size_t bytes = std::min(most, all - staged_);
    Segment& segment = leaving_.emplace_back();
    segment.memory = {outbox_.empty() ? device_.pinned().take(bytes) : &outbox_[staged_ % outbox_.size()], bytes};
    device_runtime().copy(segment.memory.data(), call_.in.data + staged_, bytes, device_.stream().handle());
    segment.copied.record(device_.stream().handle());
    staged_ += bytes;
  }
}

void DeviceMessage::await(const Segment& segment) const {
  const OnDevice on(call_.device);
  segment.copied.wait(Deadline::after(timeout_), name_of(call_.kind));
}

ConstBytes DeviceMessage::sent() {
  if (leaving_.empty()) return {};
  await(leaving_.front());
  return leaving_.front().memory;
}

std::optional<MessageStaging::Part> DeviceMessage::next_part() {
  const OnStream on(&device_.stream());
  start_copies();
  if (handed_ == leaving_.size()) return {};
  await(leaving_[handed_]);
  const Bytes memory = leaving_[handed_++].memory;
  if (outbox_.empty()) return Part{memory.size(), memory.data(), 0};
  return Part{memory.size(), nullptr, size_t(memory.data() - outbox_.data())};
}

void DeviceMessage::release_part() {
  PYCOLL_CHECK_AS(TransportError, handed_ > 0, "send: got an answer to a part that was not sent");
  if (outbox_.empty()) device_.pinned().give_back(leaving_.front().memory.data(), leaving_.front().memory.size());
  leaving_.pop_front();
  --handed_;
}

// A host array's payload is one message for the transport, however long it is.
Bytes DeviceMessage::received() {
  const size_t bytes = call_.out.bytes();
  if (bytes > kPart) pageable_ = std::make_unique_for_overwrite<std::byte[]>(bytes);
  const OnDevice on(call_.device);
  return received_ = {pageable_ ? pageable_.get() : device_.pinned().take(bytes), bytes};
}

Bytes DeviceMessage::landing(size_t bytes) {
  const OnDevice on(call_.device);
  if (landed_.size() == kPinnedParts) {
    await(landed_.front());
    device_.pinned().give_back(landed_.front().memory.data(), landed_.front().memory.size());
    landed_.pop_front();
  }
  return landed_.emplace_back().memory = {device_.pinned().take(bytes), bytes};
}

void DeviceMessage::land(size_t at) {
  const OnStream on(&device_.stream());
  Segment& segment = landed_.back();
  device_runtime().copy(call_.out.data + at, segment.memory.data(), segment.memory.size(), device_.stream().handle());
  segment.copied.record(device_.stream().handle());
}

void DeviceMessage::finish() try {
  DeviceStream& stream = device_.stream();
  const OnStream on(&stream);
  const Deadline deadline = Deadline::after(timeout_);
  const std::string_view operation = name_of(call_.kind);
  if (pageable_) stream.synchronize(deadline, operation);  // The copy would wait for the stream without a deadline.
  if (!received_.empty()) device_runtime().copy(call_.out.data, received_.data(), received_.size(), stream.handle());
  device_.end(call_.ordering, deadline, operation);
  if (call_.out.count) stream.synchronize(deadline, operation);  // Its staging memory is about to be reused.
  if (!received_.empty() && !pageable_) device_.pinned().give_back(received_.data(), received_.size());
  for (const auto* segments : {&leaving_, &landed_})
    for (const Segment& segment : *segments) device_.pinned().give_back(segment.memory.data(), segment.memory.size());
} catch (...) {
  device_.end_late(call_.ordering);
  throw;
}

}  // namespace pycoll

// A message from or to a device's memory. It passes through the outbox for a neighbour's GPU, or else through pinned
// memory of the host. Parts are copied while others travel.
#pragma once
#include <deque>
#include <memory>

#include "comm/call.h"
#include "comm/cuda/devices.h"

namespace pycoll {

class DeviceMessage final : public MessageStaging {
 public:
  // Each wait for the device gets `timeout` seconds, since the message itself may have been posted long before.
  DeviceMessage(const Call& call, Devices& devices, double timeout);
  DeviceMessage(const DeviceMessage&) = delete;
  DeviceMessage& operator=(const DeviceMessage&) = delete;

  // Returns the call in its host form, whose arrays only this object touches.
  const Call& on_host() const { return on_host_; }
  // Completes the message on the device, once the host's call is done.
  void finish();

  bool sends_parts() const override { return !outbox_.empty() || call_.in.bytes() > kPart; }
  ConstBytes sent() override;
  std::optional<Part> next_part() override;
  void release_part() override;
  bool has_sent() const override { return staged_ == call_.in.bytes() && leaving_.empty(); }
  Bytes received() override;
  Bytes landing(size_t bytes) override;
  void land(size_t at) override;

 private:
  struct Segment {
    Bytes memory;
    DeviceEvent copied;
  };
  void start_copies();
  void await(const Segment& segment) const;

  const Call call_;
  Call on_host_;
  DeviceCollectives& device_;
  const double timeout_;
  const Bytes outbox_;
  std::deque<Segment> leaving_, landed_;
  size_t staged_ = 0;  // bytes whose copies from the array have started
  size_t handed_ = 0;  // the number of `leaving_` segments that are in flight
  Bytes received_;
  std::unique_ptr<std::byte[]> pageable_;  // It backs `received_` if that is too long to be pinned.
};

}  // namespace pycoll

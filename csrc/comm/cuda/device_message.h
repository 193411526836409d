// A message from or to a device's memory, which passes through pinned memory of the host: parts are copied while others
// travel.
#pragma once
#include <memory>
#include <vector>

#include "comm/call.h"
#include "comm/cuda/device_collectives.h"

namespace pycoll {

class DeviceMessage final : public Passage {
 public:
  // Each wait for the device gets `timeout` seconds, since the message itself may have been posted long before.
  DeviceMessage(const Call& call, DeviceCollectives& device, double timeout);
  DeviceMessage(const DeviceMessage&) = delete;
  DeviceMessage& operator=(const DeviceMessage&) = delete;

  // The same call for the host's arrays.
  const Call& on_host() const { return on_host_; }
  void await(size_t bytes) override;
  void land(size_t bytes) override;
  // Once that is done.
  void finish();

 private:
  const Call call_;
  Call on_host_;
  DeviceCollectives& device_;
  const double timeout_;
  std::vector<std::unique_ptr<DeviceEvent>> copied_;  // of each part that is sent
  size_t landed_ = 0;                                 // bytes that are on their way to the device
};

}  // namespace pycoll

// The devices of a transport's ranks, whose kernels reach each other's buffers.
#pragma once
#include "core/deadline.h"
#include "core/device_meeting.h"

namespace pycoll {

class SharedDevices {
 public:
  virtual ~SharedDevices() = default;

  // Synchronizes the start of an operation for which the ranks have not exchanged an Arrival.
  virtual void begin(Deadline deadline) = 0;
  // Enqueues a collective on the operation's stream. Every rank calls it.
  virtual void run(const DeviceRouting& routing, Deadline deadline) = 0;
};

}  // namespace pycoll

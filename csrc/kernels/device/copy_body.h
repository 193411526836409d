// A kernel that copies between the ranks of a node, synchronized with the kernels of the other ranks.
#pragma once
#include "kernels/device/meeting.h"

namespace pycoll::kernels::device {
namespace {

struct Copies {
  DeviceExchange exchange;
  uint32_t count;
  DeviceCopy copy[DeviceMeeting::kMostRanks] = {};

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const BarrierState visit = enter(on, exchange);
    for (uint32_t c = 0; c < count; ++c) copy_bytes(on, copy[c].to, copy[c].from + visit.shift, copy[c].bytes);
    leave(on, exchange, visit);
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

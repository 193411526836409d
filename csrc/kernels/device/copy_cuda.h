// Copies between the ranks of a node, by kernels that synchronize with each other. No CUDA types here.
#pragma once
#include <span>

#include "core/device_meeting.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::cuda {

// Enqueues at most DeviceMeeting::kMostRanks copies. Without any, it is a barrier.
void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream);

}  // namespace pycoll::kernels::cuda

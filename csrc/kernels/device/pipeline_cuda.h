// A collective through the inboxes of a node's ranks. No CUDA types here.
#pragma once
#include "core/device_meeting.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::cuda {

void run_pipeline(const DevicePipeline& pipeline, Stream stream);

}  // namespace pycoll::kernels::cuda

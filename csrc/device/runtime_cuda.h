// The CUDA implementation of DeviceRuntime. No CUDA types here.
#pragma once
#include "core/device_runtime.h"

namespace pycoll {

DeviceRuntime& cuda_runtime();

}  // namespace pycoll

// Whether a device can run the kernels that were built. Neither function creates a context.
#pragma once
#include <string>

namespace pycoll::kernels::cuda {

// Describes a device: "GPU 0 (Tesla T4) has compute capability 7.5".
std::string describe_device(int device);
// Returns an explanation if the device is too old for the kernels, otherwise "".
std::string why_no_kernels(int device);

}  // namespace pycoll::kernels::cuda

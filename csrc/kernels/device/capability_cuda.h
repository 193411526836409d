// Whether a device can run the kernels that were built. Neither question makes a context.
#pragma once
#include <string>

namespace pycoll::kernels::cuda {

// "GPU 0 (Tesla T4) has compute capability 7.5"
std::string describe_device(int device);
// A sentence if the device is too old; else "".
std::string why_no_kernels(int device);

}  // namespace pycoll::kernels::cuda

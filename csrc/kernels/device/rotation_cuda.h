// add_product() of kernels/rotation.h, for matrices on a device. No CUDA types here.
#pragma once
#include "kernels/device/runtime_cuda.h"
#include "kernels/rotation.h"

namespace pycoll::kernels::cuda {

void add_product(const MatrixProduct& product, Stream stream);

}  // namespace pycoll::kernels::cuda

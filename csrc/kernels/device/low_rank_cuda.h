// The steps of kernels/low_rank.h, for matrices on a device. No CUDA types here.
#pragma once
#include <span>

#include "kernels/device/runtime_cuda.h"
#include "kernels/low_rank.h"

namespace pycoll::kernels::cuda {

// Enqueues one kernel for each low_rank::kMatricesOfLaunch matrices.
void run_low_rank(low_rank::Step step, const low_rank::Bucket& bucket, std::span<const low_rank::Matrix> matrices,
                  Stream stream);

}  // namespace pycoll::kernels::cuda

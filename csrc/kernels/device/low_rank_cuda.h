// The steps of kernels/low_rank.h and the products between them, on a device. No CUDA types here.
#pragma once
#include <span>

#include "kernels/device/runtime_cuda.h"
#include "kernels/low_rank.h"
#include "kernels/product.h"

namespace pycoll::kernels::cuda {

// Each kernel that these enqueue takes as many matrices as fit its parameters, which is over 20.
void run_low_rank(low_rank::Step step, const low_rank::Bucket& bucket, std::span<const low_rank::Matrix> matrices,
                  Stream stream);
void multiply(std::span<const Product> products, Stream stream);

}  // namespace pycoll::kernels::cuda

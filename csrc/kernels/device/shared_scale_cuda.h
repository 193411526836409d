// Shared scales on a CUDA device: the contracts of kernels/shared_scale.h, to the bit, enqueued on a stream.
#pragma once
#include "core/buffer.h"
#include "kernels/device/runtime_cuda.h"
#include "kernels/feedback_rule.h"

namespace pycoll::kernels::cuda {

// These take memory of the current device: x, scales and out in f32, and codes in i8 or i16.
void add_bounded(Buffer residual, ConstBuffer in, const FeedbackRule& rule, Stream stream);
void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream);
void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream);
void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor, Stream stream);

}  // namespace pycoll::kernels::cuda

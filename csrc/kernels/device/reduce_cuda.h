// The reduce kernels on a CUDA device: the contract of reduce.h, to the bit, enqueued on a stream. No CUDA types here.
//
// Arrays are memory that the current device reaches: its own, a peer's that is mapped, or the host's where that is
// pinned or registered. They are aligned to their element's components, and read fastest where their addresses agree
// modulo 16. Calls return once enqueued. They raise DeviceError, naming what is missing where there is no driver or
// device, and InvalidArgument.
#pragma once
#include <cstddef>
#include <span>

#include "core/buffer.h"
#include "core/device_meeting.h"
#include "core/op.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::cuda {

inline constexpr size_t kMostSources = 256;

// dst[i] = a[i] op b[i]. Buffers agree in count and dtype. dst may be a or b.
void reduce_into(Buffer dst, ConstBuffer a, ConstBuffer b, ReduceOp op, Stream stream);

// acc[i] = acc[i] op x[i].
inline void add_into(Buffer acc, ConstBuffer x, ReduceOp op, Stream stream) {
  reduce_into(acc, acc, x, op, stream);
}

// dst[i] = (srcs[0][i] op srcs[1][i] op ...) / divisor; 1 to kMostSources sources of dst.count elements. dst may be
// one.
void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream);

// Works like reduce_all(), synchronized with the kernels of other ranks, and also writes the result to each of `also`.
void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                       std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream);

// dst[i] = src[i] * factor. Floating and complex types; buffers agree in count and dtype. dst may be src.
void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream);

// These convert f16 or bf16 to f32, and back.
void widen_into(float* dst, ConstBuffer src, Stream stream);
void narrow_into(Buffer dst, const float* src, Stream stream);

}  // namespace pycoll::kernels::cuda

// Hands every call to the body of the instruction set in use, or of the device that has the memory.
#include "kernels/reduce.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cassert>
#include <cstring>

#include "core/copy.h"
#include "core/device_stream.h"
#include "core/dry_run.h"
#include "kernels/cpu/tables.h"
#include "kernels/reduce_kinds.h"
#include "trace/phases.h"

namespace pycoll::kernels {
namespace {

constexpr size_t kPairBytes = 8 << 10;  // A result is copied in blocks of this size, which stay in L1.

// It is inlined, since a call would cost a short allreduce twenty instructions.
[[gnu::always_inline]] inline void reduce_on_host(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op,
                                                  int divisor) {
  const Kernel kernel = kernel_of(op, dst.dtype);
  // A product is several times as fast as a quotient, and has the same bits for a power of two.
  if (srcs.size() == 1 && dst.dtype == DType::f32 && divisor > 1 && std::has_single_bit(unsigned(divisor)))
    return scale_into(dst, {srcs[0], dst.count, dst.dtype}, 1.0 / divisor);
  const auto reduce = pick(&Tables::reduce).reduce[int(kernel.op)][int(kernel.dtype)];
  reduce({dst.data, srcs.data(), srcs.size(), dst.count * kernel.parts, divisor});
}

}  // namespace

void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor) {
  if (DryRun::skips(Task::move, (srcs.size() + 1) * dst.bytes())) return;
  assert(is_defined(op, dst.dtype) && !srcs.empty() && divisor >= 1);
  if (!dst.device.is_host()) return device_runtime().reduce_all(dst, srcs, op, divisor, current_stream());
  const trace::Span span(trace::Phase::reduce);
  reduce_on_host(dst, srcs, op, divisor);
}

void reduce_pair(Buffer dst, std::byte* also, const std::byte* a, const std::byte* b, ReduceOp op, int divisor) {
  assert(is_defined(op, dst.dtype) && divisor >= 1);
  if (!dst.device.is_host()) {
    reduce_all(dst, std::array{a, b}, op, divisor);
    return copy_into({also, dst.count, dst.dtype, dst.device}, dst);
  }
  const trace::Span span(trace::Phase::reduce);
  const Kernel kernel = kernel_of(op, dst.dtype);
  const auto sum_pair = pick(&Tables::reduce).sum_pair[int(kernel.dtype)];
  if (kernel.op == ReduceOp::sum && sum_pair)
    return sum_pair({dst.data, also, a, b, dst.count * kernel.parts, divisor});
  const size_t block = kPairBytes / size_of(dst.dtype);
  for (size_t begin = 0; begin < dst.count; begin += block) {
    const Buffer part = dst[{begin, std::min(block, dst.count - begin)}];
    const size_t at = begin * size_of(dst.dtype);
    reduce_all(part, std::array{a + at, b + at}, op, divisor);
    std::memcpy(also + at, part.data, part.bytes());
  }
}

void reduce_into(Buffer dst, ConstBuffer a, ConstBuffer b, ReduceOp op) {
  assert(a.count == dst.count && b.count == dst.count && a.dtype == dst.dtype && b.dtype == dst.dtype);
  const std::byte* const srcs[] = {a.data, b.data};
  reduce_all(dst, srcs, op);
}

void divide(Buffer x, int divisor) {
  assert(x.dtype != DType::boolean);
  if (divisor == 1) return;
  const std::byte* const srcs[] = {x.data};
  reduce_all(x, srcs, ReduceOp::sum, divisor);
}

void scale_into(Buffer dst, ConstBuffer src, double factor) {
  if (DryRun::skips(Task::move, 2 * dst.bytes())) return;
  assert(is_floating(dst.dtype) && dst.dtype == src.dtype && dst.count == src.count);
  if (!dst.device.is_host()) return device_runtime().scale_into(dst, src, factor, current_stream());
  const Kernel kernel = kernel_of(ReduceOp::sum, dst.dtype);
  pick(&Tables::reduce).scale[int(kernel.dtype)](dst.data, src.data, dst.count * kernel.parts, factor);
}

void widen_into(float* dst, ConstBuffer src) {
  if (DryRun::skips(Task::move, 3 * src.bytes())) return;
  assert(is_half(src.dtype));
  if (!src.device.is_host()) return device_runtime().widen_into(dst, src, current_stream());
  pick(&Tables::reduce).widen[int(src.dtype)](reinterpret_cast<std::byte*>(dst), src.data, src.count);
}

void narrow_into(Buffer dst, const float* src) {
  if (DryRun::skips(Task::move, 3 * dst.bytes())) return;
  assert(is_half(dst.dtype));
  if (!dst.device.is_host()) return device_runtime().narrow_into(dst, src, current_stream());
  pick(&Tables::reduce).narrow[int(dst.dtype)](dst.data, reinterpret_cast<const std::byte*>(src), dst.count);
}

void convert_into(Buffer dst, ConstBuffer src) {
  if (dst.count == 0 || dst.dtype == src.dtype) return copy_into(dst, src);
  is_half(src.dtype) ? widen_into(reinterpret_cast<float*>(dst.data), src)
                     : narrow_into(dst, reinterpret_cast<const float*>(src.data));
}

void divide_into(Buffer dst, Buffer sums, int divisor) {
  if (divisor == 1) return convert_into(dst, sums);
  const std::byte* const srcs[] = {sums.data};
  reduce_on_host(is_half(dst.dtype) ? sums : dst, srcs, ReduceOp::sum, divisor);
  if (is_half(dst.dtype)) convert_into(dst, sums);
}

void add_widened(Buffer acc, ConstBuffer x) {
  if (!is_half(x.dtype)) return add_into(acc, x, ReduceOp::sum);
  if (!DryRun::skips(Task::move, 5 * x.bytes()))
    halves_add(x.dtype, reinterpret_cast<float*>(acc.data), x.data, x.count);
}

}  // namespace pycoll::kernels

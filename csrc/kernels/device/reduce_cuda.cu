// Bodies are device/reduce_body.h's, which the tests run on the CPU. Compiled with -fmad=false, and with CUDA's
// defaults -ftz=false and -prec-div=true.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/reduce_cuda.h"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <vector>

#include "core/error.h"
#include "kernels/device/copy_cuda.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/quantize_cuda.h"
#include "kernels/device/reduce_body.h"
#include "kernels/reduce_kinds.h"

namespace pycoll::kernels::cuda {
namespace {

using namespace device;
static_assert(cuda::kMostSources == device::kMostSources);

struct Job {
  std::byte* dst;
  std::span<const std::byte* const> srcs;
  size_t count;
  int divisor;
  double factor;
  Stream stream;
  std::span<std::byte* const> also = {};
  const DeviceExchange* exchange = nullptr;  // null if no other rank's kernel takes part
};
using Launch = void (*)(const Job&);

// Whole vectors are used where all arrays reach a multiple of 16 bytes at the same element.
template <class Stored>
Extent<Stored> extent_of(const Job& job) {
  const auto to = reinterpret_cast<uintptr_t>(job.dst);
  uintptr_t bits = to, differences = 0;
  const auto compare = [&](const std::byte* other) {
    const auto at = reinterpret_cast<uintptr_t>(other);
    bits |= at, differences |= at ^ to;
  };
  std::ranges::for_each(job.srcs, compare);
  std::ranges::for_each(job.also, compare);
  PYCOLL_CHECK(bits % alignof(Stored) == 0, "cuda: got memory that is not aligned to ", alignof(Stored), " bytes");
  const size_t apart = -to % kVectorBytes, head = apart / sizeof(Stored);
  if (differences % kVectorBytes || apart % sizeof(Stored) || job.count < head + Extent<Stored>::kWhole)
    return {job.count, 0, 0};
  return {job.count, head, (job.count - head) / Extent<Stored>::kWhole};
}

template <class E, class Op>
Reduce<E, Op> body_of(const Job& job) {
  Reduce<E, Op> body{job.dst, {}, uint32_t(job.srcs.size()), job.divisor, extent_of<typename E::Stored>(job)};
  std::ranges::copy(job.srcs, body.src);
  return body;
}

template <class E, class Op>
void reduce(const Job& job) {
  const auto body = body_of<E, Op>(job);
  Machine(job.stream).run(body.extent.blocks, body);
}

template <class E, class Op>
void launch_reduce(const Job& job) {
  ReduceWithPeers<E, Op> body{body_of<E, Op>(job), *job.exchange, uint32_t(job.also.size())};
  std::ranges::copy(job.also, body.also);
  Machine(job.stream).run(body.exchange.meeting.grid_for(body.reduce.extent.blocks), body);
}

template <class E>
void scale(const Job& job) {
  const Scale<E> body{job.dst, job.srcs[0], ValueOf<E>(job.factor), extent_of<typename E::Stored>(job)};
  Machine(job.stream).run(body.extent.blocks, body);
}

// Returns the fused kernel for the most common reductions, or null for the others.
Launch reduction_with_peers(Kernel kernel) {
  if (kernel.op != ReduceOp::sum) return nullptr;
  switch (kernel.dtype) {
    case DType::f16: return launch_reduce<Float16, Sum>;
    case DType::bf16: return launch_reduce<BFloat16, Sum>;
    case DType::f32: return launch_reduce<Direct<float>, Sum>;
    case DType::f64: return launch_reduce<Direct<double>, Sum>;
    case DType::i32: return launch_reduce<Direct<int32_t>, Sum>;
    case DType::i64: return launch_reduce<Direct<int64_t>, Sum>;
    default: return nullptr;
  }
}

Launch scaling_of(DType dtype) {
  switch (dtype) {
    case DType::f16: return scale<Float16>;
    case DType::bf16: return scale<BFloat16>;
    case DType::f32: return scale<Direct<float>>;
    default: return scale<Direct<double>>;
  }
}

void want_matching(const Buffer& dst, const ConstBuffer& src, const char* call) {
  PYCOLL_CHECK(src.count == dst.count && src.dtype == dst.dtype, "cuda: ", call, ": buffers differ in count or dtype");
}

ValueFormat half_of(DType dtype) {
  PYCOLL_CHECK(is_half(dtype), "cuda: got ", name_of(dtype), ", wanted f16 or bf16");
  return dtype == DType::f16 ? ValueFormat::f16 : ValueFormat::bf16;
}

// Validates the arguments, and returns the job for dst.count elements.
Job job_of(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) {
  PYCOLL_CHECK(is_defined(op, dst.dtype), "cuda: ", name_of(op), " is not defined for ", name_of(dst.dtype));
  PYCOLL_CHECK(!srcs.empty() && srcs.size() <= kMostSources, "cuda: reduce: got ", srcs.size(),
               " sources, wanted 1 to ", kMostSources);
  PYCOLL_CHECK(divisor >= 1, "cuda: reduce: got divisor ", divisor, ", wanted at least 1");
  return {dst.data, srcs, dst.count * kernel_of(op, dst.dtype).parts, divisor, 1, stream};
}

}  // namespace

void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) {
  const Job job = job_of(dst, srcs, op, divisor, stream);
  const Kernel kernel = kernel_of(op, dst.dtype);
  with_reduction(kernel.op, kernel.dtype, [&]<class E, class Op>() { reduce<E, Op>(job); });
}

void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                       std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) {
  Job job = job_of(dst, srcs, op, divisor, stream);
  job.also = also, job.exchange = &exchange;
  if (const Launch launch = reduction_with_peers(kernel_of(op, dst.dtype))) return launch(job);
  // Other reductions run in steps. Peers may still read this rank's stage, so a barrier comes before it is overwritten.
  DeviceExchange step{.meeting = exchange.meeting};
  if (exchange.shown_bytes) copy_with_peers(step, {}, stream);
  step.shown = exchange.shown, step.stage = exchange.stage, step.shown_bytes = exchange.shown_bytes;
  copy_with_peers(step, {}, stream);
  reduce_all(dst, srcs, op, divisor, stream);
  std::vector<DeviceCopy> copies;
  for (std::byte* const to : also) copies.push_back({to, dst.data, dst.bytes()});
  copy_with_peers({.meeting = exchange.meeting, .closes = !also.empty()}, copies, stream);
}

void reduce_into(Buffer dst, ConstBuffer a, ConstBuffer b, ReduceOp op, Stream stream) {
  want_matching(dst, a, "reduce_into"), want_matching(dst, b, "reduce_into");
  const std::byte* const srcs[] = {a.data, b.data};
  reduce_all(dst, srcs, op, 1, stream);
}

void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream) {
  want_matching(dst, src, "scale_into");
  PYCOLL_CHECK(is_floating(dst.dtype), "cuda: scale_into is not defined for ", name_of(dst.dtype));
  const Kernel kernel = kernel_of(ReduceOp::sum, dst.dtype);
  const std::byte* const srcs[] = {src.data};
  scaling_of(kernel.dtype)({dst.data, srcs, dst.count * kernel.parts, 1, factor, stream});
}

void widen_into(float* dst, ConstBuffer src, Stream stream) {
  widen(Store::into, dst, {half_of(src.dtype), const_cast<std::byte*>(src.data), src.count}, stream);
}

void narrow_into(Buffer dst, const float* src, Stream stream) {
  narrow({half_of(dst.dtype), dst.data, dst.count}, src, stream);
}

}  // namespace pycoll::kernels::cuda

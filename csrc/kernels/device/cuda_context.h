// The Context on CUDA, and kernels of bodies on a stream. For nvcc, in *_cuda.cu.
#pragma once
#include <algorithm>

#include "kernels/device/context.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::device {
namespace {

class CudaThread {
 public:
  __device__ uint32_t block() const { return blockIdx.x; }
  __device__ uint32_t blocks() const { return gridDim.x; }
  __device__ uint32_t thread() const { return threadIdx.x; }
  __device__ void sync() { __syncthreads(); }
  template <class T>
  __device__ T shuffle(T value, uint32_t lane) {
    return __shfl_sync(~0u, value, int(lane));
  }
  __device__ uint32_t ballot(bool flag) { return __ballot_sync(~0u, flag); }
  // The shuffle itself tells whether there is a lane so far below, which saves nvcc's arithmetic on lanes.
  __device__ uint32_t scan(uint32_t value) {
    PYCOLL_UNROLL
    for (uint32_t distance = 1; distance < kWarp; distance *= 2)
      asm volatile(
          "{ .reg .u32 below; .reg .pred has; shfl.sync.up.b32 below|has, %0, %1, 0, -1; @has add.u32 %0, %0, below; }"
          : "+r"(value)
          : "r"(distance));
    return value;
  }
#if __CUDA_ARCH__ >= 800  // The tests' Context has both sides, too.
  __device__ uint32_t max(uint32_t value) { return __reduce_max_sync(~0u, value); }
  __device__ uint32_t sum(uint32_t value) { return __reduce_add_sync(~0u, value); }
  __device__ float larger(float a, float b) {
    float size;
    asm("max.NaN.f32 %0, %1, %2;" : "=f"(size) : "f"(fabsf(a)), "f"(fabsf(b)));
    return size;
  }
#else
  __device__ uint32_t max(uint32_t value) { return max_by_shuffles(*this, value); }
  __device__ uint32_t sum(uint32_t value) { return sum_by_shuffles(*this, value); }
  __device__ float larger(float a, float b) { return larger_by_bits(a, b); }
#endif
  __device__ uint32_t add(uint32_t* at, uint32_t value) { return atomicAdd(at, value); }
  __device__ uint64_t add(uint64_t* at, uint64_t value) {
    return atomicAdd(reinterpret_cast<unsigned long long*>(at), value);
  }
  __device__ uint64_t load(const uint64_t* at) {
    uint64_t value;
    asm volatile("ld.relaxed.gpu.u64 %0, [%1];" : "=l"(value) : "l"(at) : "memory");
    return value;
  }
  __device__ void store(uint64_t* at, uint64_t value) {
    asm volatile("st.relaxed.gpu.u64 [%0], %1;" : : "l"(at), "l"(value) : "memory");
  }
  __device__ uint32_t count(uint32_t* at) {
    uint32_t before;
    asm volatile("atom.acq_rel.gpu.global.add.u32 %0, [%1], 1;" : "=r"(before) : "l"(at) : "memory");
    return before;
  }
  __device__ void signal(uint64_t* at, uint64_t value) {
    asm volatile("st.release.sys.u64 [%0], %1;" ::"l"(at), "l"(value) : "memory");
  }
  __device__ uint64_t observe(const uint64_t* at) {
    uint64_t value;
    asm volatile("ld.acquire.sys.u64 %0, [%1];" : "=l"(value) : "l"(at) : "memory");
    return value;
  }
  __device__ void release(uint64_t* at, uint64_t value) {
    asm volatile("st.release.gpu.u64 [%0], %1;" ::"l"(at), "l"(value) : "memory");
  }
  __device__ uint64_t acquire(const uint64_t* at) {
    uint64_t value;
    asm volatile("ld.acquire.gpu.u64 %0, [%1];" : "=l"(value) : "l"(at) : "memory");
    return value;
  }
  __device__ void relax() { __nanosleep(32); }
  __device__ uint64_t nanoseconds() {
    uint64_t now;
    asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
    return now;
  }
  template <class T>
  __device__ T& shared() {
    __shared__ T object;
    return object;
  }
};
static_assert(Context<CudaThread>);

// How many blocks of a kernel must fit on a multiprocessor. With 0, ptxas chooses.
template <class Body>
constexpr uint32_t kResidentBlocks = 0;
template <class Body>
  requires(Body::kResidentBlocks > 0)
constexpr uint32_t kResidentBlocks<Body> = Body::kResidentBlocks;

template <class Body>
__global__ void __launch_bounds__(kThreads, kResidentBlocks<Body>) run_body(const Body body) {
  CudaThread on;
  body(on);
}

template <class Body>
const bool kRegistered = cuda::register_kernel(reinterpret_cast<const void*>(run_body<Body>));

// Launches kernel bodies in order on a stream.
class Machine {
 public:
  explicit Machine(cuda::Stream stream) : stream_(static_cast<cudaStream_t>(stream)) {}

  uint32_t fill() const { return cuda::most_blocks(); }
  void zero(std::byte* memory, size_t bytes) {
    if (bytes) PYCOLL_CUDA(cudaMemsetAsync(memory, 0, bytes, stream_));
  }
  template <class Body>
  void run(uint64_t blocks, const Body& body) {
    (void)kRegistered<Body>;
    if (blocks == 0) return;
    run_body<<<unsigned(blocks), kThreads, 0, stream_>>>(body);
    PYCOLL_CUDA(cudaGetLastError());
  }

 private:
  cudaStream_t stream_;
};

}  // namespace
}  // namespace pycoll::kernels::device

#include "device/runtime_cuda.h"

#include <cuda_runtime_api.h>

#include <bit>

#include "core/device_stream.h"
#include "device/virtual_memory.h"
#include "kernels/device/copy_cuda.h"
#include "kernels/device/pipeline_cuda.h"
#include "kernels/device/reduce_cuda.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll {
namespace {

cudaStream_t of(DeviceRuntime::Stream stream) {
  return static_cast<cudaStream_t>(stream);
}

// The driver call that tells whether this process has a context on a device, which takes hundreds of megabytes there.
using GetState = int (*)(int device, unsigned* flags, int* active);  // cuDevicePrimaryCtxGetState

bool has_context(Device device) {
  static const auto get_state =
      reinterpret_cast<GetState>(kernels::cuda::driver_function("cuDevicePrimaryCtxGetState"));
  unsigned flags;
  int active = 0;
  return get_state(device.cuda, &flags, &active) == 0 && active;
}

// A new thread's device is 0, but MPI and NCCL call the driver, for which it has no context yet.
bool thread_has_context() {
  static const auto get = reinterpret_cast<int (*)(void**)>(kernels::cuda::driver_function("cuCtxGetCurrent"));
  void* context = nullptr;
  return get(&context) == 0 && context;
}

class CudaRuntime final : public DeviceRuntime {
 public:
  Device use(Device device) override {
    const Device before = current();
    if (device == before && thread_has_context()) return before;
    const bool used = has_context(before);
    PYCOLL_CUDA(cudaSetDevice(device.cuda));
    return used ? before : Device{};
  }
  // The query creates a context on the current device if there is none, so it is made on a device that is in use.
  Device owner(const std::byte* memory) override {
    if (!memory) return current();
    const Device asked = any_used();
    if (asked.is_host()) return {};  // no device has memory yet
    const OnDevice on(asked);
    cudaPointerAttributes found;
    PYCOLL_CUDA(cudaPointerGetAttributes(&found, memory));
    const bool on_device = found.type == cudaMemoryTypeDevice || found.type == cudaMemoryTypeManaged;
    return on_device ? Device{int16_t(found.device)} : Device{};
  }
  Device any_used() override {
    if (has_context(current())) return current();
    for (int device = 0; device < kernels::cuda::device_count(); ++device)
      if (has_context({int16_t(device)})) return {int16_t(device)};
    return {};
  }

  std::string bus_address(Device device) override {
    char address[32];
    PYCOLL_CUDA(cudaDeviceGetPCIBusId(address, sizeof address, device.cuda));
    return address;
  }
  uint32_t multiprocessors(Device device) override {
    int count;
    PYCOLL_CUDA(cudaDeviceGetAttribute(&count, cudaDevAttrMultiProcessorCount, device.cuda));
    return uint32_t(count);
  }
  // CUDA before 12.3 refuses the query. Answering no is always safe.
  bool has_mps(Device device) override {
    constexpr auto kMpsEnabled = cudaDeviceAttr(133);  // cudaDevAttrMpsEnabled
    int enabled = 0;
    if (cudaDeviceGetAttribute(&enabled, kMpsEnabled, device.cuda) != cudaSuccess) cudaGetLastError();
    return enabled != 0;
  }

  void load_kernels() override { kernels::cuda::load_kernels(); }

  // The stream has the highest priority, since other ranks wait for its work.
  Stream create_stream() override {
    int least, greatest;
    PYCOLL_CUDA(cudaDeviceGetStreamPriorityRange(&least, &greatest));
    cudaStream_t stream;
    PYCOLL_CUDA(cudaStreamCreateWithPriority(&stream, cudaStreamNonBlocking, greatest));
    return stream;
  }
  void destroy_stream(Stream stream) noexcept override { cudaStreamDestroy(of(stream)); }

  Event create_event() override {
    cudaEvent_t event;
    PYCOLL_CUDA(cudaEventCreateWithFlags(&event, cudaEventDisableTiming));
    return event;
  }
  void destroy_event(Event event) noexcept override { cudaEventDestroy(static_cast<cudaEvent_t>(event)); }
  void record(Event event, Stream stream) override {
    PYCOLL_CUDA(cudaEventRecord(static_cast<cudaEvent_t>(event), of(stream)));
  }
  void wait(Stream stream, Event event) override {
    PYCOLL_CUDA(cudaStreamWaitEvent(of(stream), static_cast<cudaEvent_t>(event), 0));
  }
  bool reached(Event event) override {
    const cudaError_t state = cudaEventQuery(static_cast<cudaEvent_t>(event));
    if (state == cudaErrorNotReady) {
      cudaGetLastError();  // Otherwise the next launch would report it.
      return false;
    }
    kernels::cuda::check(state, "cudaEventQuery");
    return true;
  }

  std::byte* allocate(size_t bytes, Stream stream) override { return kernels::cuda::allocate(bytes, stream); }
  void release(std::byte* memory, Stream stream) noexcept override { kernels::cuda::release(memory, stream); }
  void trim_pool() override { kernels::cuda::trim_pool(); }
  // This bypasses the pool, since the driver shares only memory from cudaMalloc.
  std::byte* allocate_shared(size_t bytes) override {
    void* memory;
    PYCOLL_CUDA(cudaMalloc(&memory, bytes));
    return static_cast<std::byte*>(memory);
  }
  void release_shared(std::byte* memory) noexcept override { cudaFree(memory); }
  Handle share(std::byte* memory) override {
    cudaIpcMemHandle_t handle;
    PYCOLL_CUDA(cudaIpcGetMemHandle(&handle, memory));
    return std::bit_cast<Handle>(handle);
  }
  std::byte* open(const Handle& handle) override {
    void* memory;
    PYCOLL_CUDA(
        cudaIpcOpenMemHandle(&memory, std::bit_cast<cudaIpcMemHandle_t>(handle), cudaIpcMemLazyEnablePeerAccess));
    return static_cast<std::byte*>(memory);
  }
  void close(std::byte* memory) noexcept override { cudaIpcCloseMemHandle(memory); }
  File allocate_file(size_t bytes) override { return virtual_memory::allocate(bytes); }
  std::byte* map_file(int descriptor, size_t bytes) override { return virtual_memory::map(descriptor, bytes); }
  void unmap_file(std::byte* memory, size_t bytes) noexcept override { virtual_memory::unmap(memory, bytes); }
  // This also works on memory that other processes have pinned.
  std::byte* pin(std::byte* memory, size_t bytes) override {
    PYCOLL_CUDA(cudaHostRegister(memory, bytes, cudaHostRegisterPortable | cudaHostRegisterMapped));
    void* mapped = nullptr;
    const cudaError_t error = cudaHostGetDevicePointer(&mapped, memory, 0);
    if (error != cudaSuccess) unpin(memory);
    kernels::cuda::check(error, "cudaHostGetDevicePointer");
    return static_cast<std::byte*>(mapped);
  }
  void unpin(std::byte* memory) noexcept override { cudaHostUnregister(memory); }

  void copy(std::byte* dst, const std::byte* src, size_t bytes, Stream stream) override {
    PYCOLL_CUDA(cudaMemcpyAsync(dst, src, bytes, cudaMemcpyDefault, of(stream)));
  }
  void fill(std::byte* memory, std::byte value, size_t bytes, Stream stream) override {
    if (bytes) PYCOLL_CUDA(cudaMemsetAsync(memory, int(value), bytes, of(stream)));
  }

  bool captured(Stream stream) override {
    cudaStreamCaptureStatus status;
    PYCOLL_CUDA(cudaStreamIsCapturing(of(stream), &status));
    return status != cudaStreamCaptureStatusNone;
  }
  int use_capture_mode(int mode) override {
    auto exchanged = cudaStreamCaptureMode(mode);
    PYCOLL_CUDA(cudaThreadExchangeStreamCaptureMode(&exchanged));
    return exchanged;
  }

  void copy_with_peers(const DeviceExchange& exchange, std::span<const DeviceCopy> copies, Stream stream) override {
    kernels::cuda::copy_with_peers(exchange, copies, stream);
  }
  void reduce_with_peers(const DeviceExchange& exchange, Buffer dst, std::span<std::byte* const> also,
                         std::span<const std::byte* const> srcs, ReduceOp op, int divisor, Stream stream) override {
    kernels::cuda::reduce_with_peers(exchange, dst, also, srcs, op, divisor, stream);
  }
  void run_pipeline(const DevicePipeline& pipeline, Stream stream) override {
    kernels::cuda::run_pipeline(pipeline, stream);
  }

  void reduce_all(Buffer dst, std::span<const std::byte* const> srcs, ReduceOp op, int divisor,
                  Stream stream) override {
    kernels::cuda::reduce_all(dst, srcs, op, divisor, stream);
  }
  void scale_into(Buffer dst, ConstBuffer src, double factor, Stream stream) override {
    kernels::cuda::scale_into(dst, src, factor, stream);
  }
  void widen_into(float* dst, ConstBuffer src, Stream stream) override { kernels::cuda::widen_into(dst, src, stream); }
  void narrow_into(Buffer dst, const float* src, Stream stream) override {
    kernels::cuda::narrow_into(dst, src, stream);
  }

 private:
  static Device current() {
    int device;
    PYCOLL_CUDA(cudaGetDevice(&device));
    return {int16_t(device)};
  }
};

}  // namespace

DeviceRuntime& cuda_runtime() {
  static auto* const runtime = new CudaRuntime;  // lives as long as the process: others may still hold it
  return *runtime;
}

}  // namespace pycoll

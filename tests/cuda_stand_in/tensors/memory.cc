// Memory of torch's CUDA tensors, and pinned memory of its CPU tensors.
#include "memory.h"

#include <ATen/detail/CUDAHooksInterface.h>

#include <algorithm>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "device.h"

namespace stand_in_tensors {
namespace {

// A tensor's memory is given back in the order of the stream that it was made on; that of others is awaited only if
// record_stream() named them. So does torch's allocator.
struct Block {
  void* memory = nullptr;
  int device = 0;
  cudaStream_t stream = nullptr;
  std::mutex mutex = {};
  std::vector<cudaStream_t> also_used_on = {};
};

void follow(cudaStream_t stream, cudaStream_t other) {
  cudaEvent_t event;
  CUDA_CALL(cudaEventCreateWithFlags(&event, cudaEventDisableTiming));
  CUDA_CALL(cudaEventRecord(event, other));
  CUDA_CALL(cudaStreamWaitEvent(stream, event, 0));
  CUDA_CALL(cudaEventDestroy(event));
}

void release(void* context) {
  const std::unique_ptr<Block> block(static_cast<Block*>(context));
  int devices;
  if (!block->memory || cudaGetDeviceCount(&devices) != cudaSuccess) return;  // in a fork of the process
  const OnDevice on(block->device);
  cudaStream_t stream = block->stream;
  if (!block->also_used_on.empty()) {
    CUDA_CALL(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
    follow(stream, block->stream);
    for (const cudaStream_t other : block->also_used_on) follow(stream, other);
  }
  stand_in_free(block->memory, stream);
  if (stream != block->stream) cudaStreamDestroy(stream);
}

struct DeviceAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    const int device = device_at(-1);
    auto block = std::make_unique<Block>();
    block->device = device;
    block->stream = current_stream(device);
    CUDA_CALL(cudaMalloc(&block->memory, bytes));
    void* const memory = block->memory;
    return {memory, block.release(), &release, c10::Device(c10::kCUDA, c10::DeviceIndex(device))};
  }
  c10::DeleterFnPtr raw_deleter() const override { return nullptr; }
  void copy_data(void* to, const void* from, size_t bytes) const override {
    CUDA_CALL(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice, current_stream(device_at(-1))));
  }
};

// Keeps what was freed, and gives it out again: to free it would wait for the device.
class PinnedAllocator final : public c10::Allocator {
 public:
  c10::DataPtr allocate(size_t bytes) override {
    const std::lock_guard lock(mutex_);
    auto& free = free_[bytes];
    void* memory = nullptr;
    if (!free.empty()) {
      memory = free.back();
      free.pop_back();
    } else if (bytes) {
      CUDA_CALL(cudaHostAlloc(&memory, bytes, cudaHostAllocDefault));
    }
    return {memory, new Block{this, memory, bytes}, &give_back, c10::Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }

 private:
  struct Block {
    PinnedAllocator* owner;
    void* memory;
    size_t bytes;
  };
  static void give_back(void* context) {
    const std::unique_ptr<Block> block(static_cast<Block*>(context));
    const std::lock_guard lock(block->owner->mutex_);
    if (block->memory) block->owner->free_[block->bytes].push_back(block->memory);
  }

  std::mutex mutex_;
  std::map<size_t, std::vector<void*>> free_;  // by bytes
};

DeviceAllocator on_device;
PinnedAllocator& pinned = *new PinnedAllocator;  // tensors may outlive all that is static

}  // namespace

c10::Allocator* allocator() {
  return &on_device;
}

void use_on(const c10::DataPtr& memory, const c10::Stream& stream) {
  if (memory.get_deleter() != &release) return;  // somebody else's
  auto* const block = static_cast<Block*>(memory.get_context());
  const auto handle = reinterpret_cast<cudaStream_t>(stream.id());
  const std::lock_guard lock(block->mutex);
  auto& known = block->also_used_on;
  if (handle != block->stream && std::find(known.begin(), known.end(), handle) == known.end()) known.push_back(handle);
}

bool is_pinned(const void* memory) {
  cudaPointerAttributes found;
  return cudaPointerGetAttributes(&found, memory) == cudaSuccess && found.type == cudaMemoryTypeHost;
}

}  // namespace stand_in_tensors

// What torch asks of CUDA where it does not know whether there is any. Registered by this name.
struct CUDAHooks final : at::CUDAHooksInterface {
  explicit CUDAHooks(at::CUDAHooksArgs) {}
  void init() const override {}
  bool hasCUDA() const override { return true; }
  long versionCuDNN() const override { return 0; }
  long versionRuntimeCuDNN() const override { return 0; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return deviceCount() > 0; }
  bool hasPrimaryContext(at::DeviceIndex) const override { return true; }
  at::DeviceIndex deviceCount() const override { return at::DeviceIndex(getNumGPUs()); }
  int getNumGPUs() const override {
    int count = 0;
    return cudaGetDeviceCount(&count) == cudaSuccess ? count : 0;
  }
  at::DeviceIndex current_device() const override { return at::DeviceIndex(stand_in_tensors::device_at(-1)); }
  at::DeviceIndex getCurrentDevice() const override { return current_device(); }
  void setCurrentDevice(at::DeviceIndex device) const override { CUDA_CALL(cudaSetDevice(device)); }
  at::DeviceIndex exchangeDevice(at::DeviceIndex device) const override {
    const at::DeviceIndex before = current_device();
    if (device >= 0) setCurrentDevice(device);
    return before;
  }
  at::DeviceIndex maybeExchangeDevice(at::DeviceIndex device) const override { return exchangeDevice(device); }
  bool isPinnedPtr(const void* memory) const override { return stand_in_tensors::is_pinned(memory); }
  at::Allocator* getPinnedMemoryAllocator() const override { return &stand_in_tensors::pinned; }
  at::Allocator* getCUDADeviceAllocator() const override { return &stand_in_tensors::on_device; }
  at::Device getDeviceFromPtr(void* memory) const override {
    cudaPointerAttributes found;
    CUDA_CALL(cudaPointerGetAttributes(&found, memory));
    TORCH_CHECK(found.type == cudaMemoryTypeDevice, "The specified pointer resides on host memory");
    return {at::kCUDA, at::DeviceIndex(found.device)};
  }
  void deviceSynchronize(at::DeviceIndex device) const override {
    const stand_in_tensors::OnDevice on(stand_in_tensors::device_at(device));
    CUDA_CALL(cudaDeviceSynchronize());
  }
};

namespace at {
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, CUDAHooks)
}
static const bool allocator_is_set = [] {
  c10::SetAllocator(c10::kCUDA, &stand_in_tensors::on_device);
  return true;
}();

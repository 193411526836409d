// What all CUDA kernels share: streams, errors, and memory of a device. No CUDA types here.
#pragma once
#include <cstddef>

#include "core/bytes.h"

namespace pycoll::kernels::cuda {

using Stream = void*;  // a cudaStream_t; null is the default stream

// Raises DeviceError unless `error` (a cudaError_t) is success, naming what is missing where there is no driver or
// device.
void check(int error, const char* call);

int device_count();
// Looks up a driver function that the runtime lacks. `name` must exist in CUDA 12.0.
void* driver_function(const char* name);
int runtime_version();  // as CUDA counts: 13000 is 13.0

// Registers a kernel for load_kernels(). Every kernel does so when the module is loaded.
bool register_kernel(const void* function);
// Loads all registered kernels onto the current device, which CUDA would do at the first launch of each.
void load_kernels();

// Returns enough blocks of 256 threads to fill every multiprocessor of the current device (2048 threads each).
unsigned most_blocks();

// Copies to the host and waits for the stream, which must not be captured into a graph.
void read(void* to, const void* from, size_t bytes, Stream stream);

// These allocate and free memory of the current device in stream order. It is aligned to 256 bytes, and freed memory is
// cached for the next call.
std::byte* allocate(size_t bytes, Stream stream);
void release(std::byte* memory, Stream stream) noexcept;
// Returns the current device's kept memory to the driver, as far as the host has seen its release complete.
void trim_pool();

// Stream-ordered device memory that is freed with this object.
class Temporary {
 public:
  Temporary(size_t bytes, Stream stream) : data_(bytes ? allocate(bytes, stream) : nullptr), stream_(stream) {}
  Temporary(const Temporary&) = delete;
  Temporary& operator=(const Temporary&) = delete;
  ~Temporary() {
    if (data_) release(data_, stream_);
  }
  std::byte* data() const { return data_; }

 private:
  std::byte* const data_;
  const Stream stream_;
};

}  // namespace pycoll::kernels::cuda

#define PYCOLL_CUDA(call) ::pycoll::kernels::cuda::check((call), #call)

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
// A function of the driver, for what the runtime does not have. `name` is of CUDA 12.0's or earlier.
void* driver_function(const char* name);
int runtime_version();  // as CUDA counts: 13000 is 13.0

// Every kernel makes itself known, when the module is loaded.
bool register_kernel(const void* function);
// Loads them all onto the current device, which CUDA would do at the first launch of each.
void load_kernels();

// Enough blocks of 256 threads to fill every multiprocessor of the current device (2048 threads each).
unsigned most_blocks();

// Copies to the host and waits for the stream, which must not be captured into a graph.
void read(void* to, const void* from, size_t bytes, Stream stream);

// Memory of the current device for what is enqueued on the stream between the two calls. Aligned to 256 bytes. What was
// released is kept for the next call.
std::byte* allocate(size_t bytes, Stream stream);
void release(std::byte* memory, Stream stream) noexcept;
// Returns the current device's kept memory to the driver, as far as the host has seen its release complete.
void trim_pool();

// The same while this lives.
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

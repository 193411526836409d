// Stream-ordered memory for devices without CUDA's pools, such as some vGPUs. Blocks come from cudaMalloc and are kept
// for reuse, because cudaFree waits for the whole device.
#pragma once
#include <map>
#include <memory>
#include <mutex>

#include "core/device_stream.h"

namespace pycoll {

// A caching allocator with the methods of DeviceRuntime. Any thread may call them.
class DeviceCache {
 public:
  std::byte* allocate(size_t bytes, DeviceRuntime::Stream stream);
  // Returns a block to the cache. The result is false if the memory did not come from it.
  bool release(std::byte* memory, DeviceRuntime::Stream stream) noexcept;
  void trim();

 private:
  struct Block {
    std::byte* memory;
    size_t bytes;
    DeviceRuntime::Stream stream;  // the stream that used it last
    std::unique_ptr<DeviceEvent> released;
  };

  std::byte* reuse(size_t bytes, DeviceRuntime::Stream stream);

  std::mutex mutex_;
  std::map<std::byte*, Block> taken_;
  std::multimap<size_t, Block> free_;  // by their bytes
};

}  // namespace pycoll

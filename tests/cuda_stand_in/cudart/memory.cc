// Memory of devices that is allocated and freed at once, and what pointers are.
#include <utility>

#include "runtime.h"
#include "settings.h"

using namespace stand_in;

namespace {

std::mutex counting;
int64_t bytes_now[2], bytes_at_peak[2];

}  // namespace

void stand_in::note_memory(bool pinned, int64_t bytes) {
  const std::lock_guard lock(counting);
  bytes_at_peak[pinned] = std::max(bytes_at_peak[pinned], bytes_now[pinned] += bytes);
}

uint64_t stand_in_memory_bytes(bool pinned, bool peak) {
  const std::lock_guard lock(counting);
  return uint64_t(peak ? std::exchange(bytes_at_peak[pinned], bytes_now[pinned]) : bytes_now[pinned]);
}

CUDA_API cudaMalloc(void** to, size_t bytes) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!to, cudaErrorInvalidValue);
    *to = nullptr;
    if (!bytes) return;
    auto& memory = runtime().memory;
    const Pages pages = memory.reserve(bytes, current_device());
    const Allocation made = memory.add({.device = current_device(), .pages = pages, .made = call}, bytes);
    memory.open(made);
    *to = reinterpret_cast<void*>(made.begin);
  });
}

// Waits for the device, as CUDA's does.
CUDA_API cudaFree(void* at) {
  return answer(__func__, [&](const Call& call) {
    if (!at) return;
    auto& memory = runtime().memory;
    runtime().wait_for_all_devices(call);
    const auto allocation = memory.remove(at);
    if (!allocation || allocation->imported)
      report(text(call.name, " got ", at, ", which is not allocated here, or no longer"), {call});
    memory.close(*allocation);
    if (allocation->pool) {
      runtime().pools.put_back(*allocation);
    } else {
      memory.give_back(allocation->pages, allocation->device);
    }
  });
}

int stand_in_free(void* at, void* stream) {
  return answer(__func__, [&](const Call& call) {
    const auto allocation = runtime().memory.remove(at);
    if (!allocation || allocation->imported)
      report(text(call.name, " got ", at, ", which is not allocated here, or no longer"), {call});
    auto& streams = runtime().streams;
    streams.put(streams.at(static_cast<cudaStream_t>(stream), call), call, [allocation] {
      runtime().memory.close(*allocation);
      runtime().memory.give_back(allocation->pages, allocation->device);
    });
  });
}

void* stand_in_host_address(const void* at, size_t bytes) {
  runtime().memory.want(at, bytes, Call(__func__));
  return DeviceMemory::shadow(const_cast<void*>(at));
}

CUDA_API cudaMemGetInfo(size_t* free, size_t* total) {
  return answer(__func__, [&] {
    *total = settings().memory;
    *free = *total - runtime().memory.used(current_device());
  });
}

CUDA_API cudaPointerGetAttributes(cudaPointerAttributes* found, const void* at) {
  return answer(__func__, [&] {
    refuse_if(!found, cudaErrorInvalidValue);
    open_context(current_device());
    *found = {};
    found->type = cudaMemoryTypeUnregistered;
    found->device = cudaInvalidDeviceId;
    auto* const pointer = const_cast<void*>(at);
    if (const auto allocation = runtime().memory.find(at)) {
      found->type = cudaMemoryTypeDevice;
      found->device = allocation->device;
      found->devicePointer = pointer;
    } else if (const auto range = runtime().host.find(at)) {
      found->type = cudaMemoryTypeHost;
      found->device = current_device();
      found->hostPointer = pointer;
      found->devicePointer = reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(at) + range->shift());
    }
  });
}

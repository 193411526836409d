#include "host_memory.h"

#include <sys/mman.h>

#include <cstring>

#include "runtime.h"
#include "settings.h"

namespace stand_in {
namespace {

// No process has such addresses, so a host that uses one faults.
constexpr uintptr_t kDeviceShift = uintptr_t(0x5a) << 48;

}  // namespace

uintptr_t HostRange::shift() const {
  return !allocated && settings().other_address ? kDeviceShift : 0;
}

void* HostMemory::host_address(const void* at) {
  void* const shifted_back = reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(at) - kDeviceShift);
  const auto found = find(shifted_back);
  return found && found->shift() ? shifted_back : const_cast<void*>(at);
}

// Whole pages, which are unmapped when they are freed: work that still uses them faults.
void* HostMemory::allocate(size_t bytes, unsigned flags, const Call& call) {
  void* const at = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  refuse_if(at == MAP_FAILED, cudaErrorMemoryAllocation);
  std::memset(at, 0xff, bytes);
  const std::lock_guard lock(mutex_);
  const auto begin = reinterpret_cast<uintptr_t>(at);
  ranges_[begin] = {begin, bytes, flags, true, call};
  note_memory(true, int64_t(bytes));
  runtime().accesses.forget(begin, begin + bytes);
  return at;
}

void HostMemory::release(void* at, const Call& call) {
  const std::lock_guard lock(mutex_);
  const auto found = ranges_.find(reinterpret_cast<uintptr_t>(at));
  if (found == ranges_.end() || !found->second.allocated)
    report(text(call.name, " got ", at, ", which no call of cudaHostAlloc returned, or which is free"), {call});
  munmap(at, found->second.bytes);
  note_memory(true, -int64_t(found->second.bytes));
  ranges_.erase(found);
}

void HostMemory::add(void* at, size_t bytes, unsigned flags, const Call& call) {
  refuse_if(!at || bytes == 0, cudaErrorInvalidValue);
  const std::lock_guard lock(mutex_);
  const auto begin = reinterpret_cast<uintptr_t>(at);
  const auto next = ranges_.lower_bound(begin);
  refuse_if(next != ranges_.end() && next->first < begin + bytes, cudaErrorHostMemoryAlreadyRegistered);
  refuse_if(next != ranges_.begin() && std::prev(next)->second.end() > begin, cudaErrorHostMemoryAlreadyRegistered);
  ranges_[begin] = {begin, bytes, flags, false, call};
  note_memory(true, int64_t(bytes));
  runtime().accesses.forget(begin, begin + bytes);
}

void HostMemory::remove(void* at) {
  const std::lock_guard lock(mutex_);
  const auto found = ranges_.find(reinterpret_cast<uintptr_t>(at));
  refuse_if(found == ranges_.end() || found->second.allocated, cudaErrorHostMemoryNotRegistered);
  note_memory(true, -int64_t(found->second.bytes));
  ranges_.erase(found);
}

std::optional<HostRange> HostMemory::find(const void* at) {
  const std::lock_guard lock(mutex_);
  const auto behind = ranges_.upper_bound(reinterpret_cast<uintptr_t>(at));
  if (behind == ranges_.begin()) return {};
  const HostRange& found = std::prev(behind)->second;
  return reinterpret_cast<uintptr_t>(at) < found.end() ? std::optional(found) : std::nullopt;
}

bool HostMemory::is_pinned(const void* at, size_t bytes) {
  const auto found = find(at);
  return found && reinterpret_cast<uintptr_t>(at) + bytes <= found->end();
}

}  // namespace stand_in

using namespace stand_in;

CUDA_API cudaHostAlloc(void** to, size_t bytes, unsigned flags) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!to, cudaErrorInvalidValue);
    *to = bytes ? runtime().host.allocate(bytes, flags, call) : nullptr;
  });
}
CUDA_API cudaMallocHost(void** to, size_t bytes) {
  return cudaHostAlloc(to, bytes, cudaHostAllocDefault);
}
CUDA_API cudaFreeHost(void* at) {
  return answer(__func__, [&](const Call& call) {
    if (!at) return;
    runtime().wait_for_all_devices(call);
    runtime().host.release(at, call);
  });
}
CUDA_API cudaHostRegister(void* at, size_t bytes, unsigned flags) {
  return answer(__func__, [&](const Call& call) { runtime().host.add(at, bytes, flags, call); });
}
CUDA_API cudaHostUnregister(void* at) {
  return answer(__func__, [&] { runtime().host.remove(at); });
}
CUDA_API cudaHostGetDevicePointer(void** to, void* at, unsigned flags) {
  return answer(__func__, [&] {
    const auto found = runtime().host.find(at);
    refuse_if(flags != 0 || !found, cudaErrorInvalidValue);
    *to = reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(at) + found->shift());
  });
}
CUDA_API cudaHostGetFlags(unsigned* flags, void* at) {
  return answer(__func__, [&] {
    const auto found = runtime().host.find(at);
    refuse_if(!found, cudaErrorInvalidValue);
    *flags = found->flags;
  });
}

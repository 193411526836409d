#include "kernel_parameter.h"

#include <cstring>

#include "runtime.h"

namespace stand_in {

std::shared_ptr<uint64_t[]> parameter_of(const void* body, size_t bytes, const Call& call, int device) {
  const std::shared_ptr<uint64_t[]> words(new uint64_t[bytes / 8 + 1]);
  std::memcpy(words.get(), body, bytes);
  for (size_t i = 0; i < bytes / 8; ++i) {
    if (!runtime().memory.owns(words[i])) continue;
    const auto found = runtime().memory.find(reinterpret_cast<const void*>(words[i]));
    if (found && !runtime().peers.reaches(device, *found))
      report(text(call.name, " on device ", device, " got an address of device ", found->device), {call, found->made});
    words[i] += DeviceMemory::kShadow;
  }
  return words;
}

}  // namespace stand_in

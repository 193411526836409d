#include "kernel_parameter.h"

#include <cstring>

#include "runtime.h"
#include "settings.h"

namespace stand_in {
namespace {

// Where the kernel's body, which runs on the host, finds registered memory.
uint64_t registered_address(uint64_t word, const Call& call) {
  const auto* const at = reinterpret_cast<const void*>(word);
  if (const auto range = runtime().host.find(at); range && range->shift())
    report(text(call.name, " got the host's address of registered memory, ", at, ", which is illegal on this device"),
           {call, range->made});
  return reinterpret_cast<uint64_t>(runtime().host.host_address(at));
}

}  // namespace

std::shared_ptr<uint64_t[]> parameter_of(const void* body, size_t bytes, const Call& call, int device) {
  const std::shared_ptr<uint64_t[]> words(new uint64_t[bytes / 8 + 1]);
  std::memcpy(words.get(), body, bytes);
  const bool other_address = settings().other_address;
  for (size_t i = 0; i < bytes / 8; ++i) {
    if (other_address) words[i] = registered_address(words[i], call);
    if (!runtime().memory.owns(words[i])) continue;
    const auto found = runtime().memory.find(reinterpret_cast<const void*>(words[i]));
    if (found && !runtime().peers.reaches(device, *found))
      report(text(call.name, " on device ", device, " got an address of device ", found->device), {call, found->made});
    words[i] += DeviceMemory::kShadow;
  }
  return words;
}

}  // namespace stand_in

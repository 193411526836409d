#include "core/device_cache.h"

#include <vector>

#include "core/error.h"

namespace pycoll {

std::byte* DeviceCache::allocate(size_t bytes, DeviceRuntime::Stream stream) {
  PYCOLL_CHECK_AS(DeviceError, !device_runtime().captured(stream),
                  "cuda: this call needs scratch memory, which a CUDA graph cannot get on a GPU without memory pools");
  const RelaxedCapture relaxed;
  if (std::byte* const memory = reuse(bytes, stream)) return memory;
  Block block{nullptr, bytes, stream, std::make_unique<DeviceEvent>()};
  try {
    block.memory = device_runtime().allocate_shared(bytes);
  } catch (const DeviceError&) {  // The device may be full of blocks that do not fit.
    trim();
    block.memory = device_runtime().allocate_shared(bytes);
  }
  const std::lock_guard lock(mutex_);
  return taken_.emplace(block.memory, std::move(block)).first->first;
}

// Returns a free block of a suitable size, or null. A block that another stream still uses is skipped, because that
// stream's kernel may be waiting for a peer.
std::byte* DeviceCache::reuse(size_t bytes, DeviceRuntime::Stream stream) {
  const Device device = device_runtime().owner(nullptr);
  const std::lock_guard lock(mutex_);
  for (auto each = free_.lower_bound(bytes); each != free_.end() && each->first <= 2 * bytes; ++each) {
    Block& block = each->second;
    if (block.released->device() != device || (block.stream != stream && !block.released->reached())) continue;
    block.released->hold_up(stream);  // One handle can name several streams, as the per-thread default stream's does.
    std::byte* const memory = block.memory;
    taken_.emplace(memory, std::move(block));
    free_.erase(each);
    return memory;
  }
  return nullptr;
}

bool DeviceCache::release(std::byte* memory, DeviceRuntime::Stream stream) noexcept {
  std::unique_lock lock(mutex_);
  auto found = taken_.extract(memory);
  lock.unlock();  // Recording an event into a full stream blocks.
  if (!found) return false;
  Block& block = found.mapped();
  block.stream = stream;
  try {
    block.released->record(stream);
  } catch (const DeviceError&) {  // A device that has failed frees nothing.
    return true;
  }
  lock.lock();
  free_.emplace(block.bytes, std::move(block));
  return true;
}

void DeviceCache::trim() {
  const Device device = device_runtime().owner(nullptr);
  std::vector<std::byte*> unused;
  {
    const std::lock_guard lock(mutex_);
    std::erase_if(free_, [&](const auto& each) {
      const Block& block = each.second;
      if (block.released->device() != device || !block.released->reached()) return false;
      unused.push_back(block.memory);
      return true;
    });
  }
  for (std::byte* const memory : unused) device_runtime().release_shared(memory);
}

}  // namespace pycoll

// Memory from cudaMalloc for what is enqueued on a stream. To free such memory waits for the whole device, so a block
// that is given back is kept for its stream, whose order makes it safe to use again, until the stream is removed.
#pragma once
#include <bit>
#include <map>
#include <mutex>
#include <vector>

#include "core/device_runtime.h"
#include "core/error.h"

namespace pycoll {

class BlockCache {
 public:
  using Stream = DeviceRuntime::Stream;
  explicit BlockCache(DeviceRuntime& runtime) : runtime_(runtime) {}

  void add(Stream stream) {
    const std::lock_guard lock(mutex_);
    blocks_[stream];
  }
  // Frees all its blocks, also those that were never given back.
  void remove(Stream stream) noexcept {
    std::unique_lock lock(mutex_);
    const auto removed = blocks_.extract(stream);
    lock.unlock();
    if (removed)
      for (const Block& block : removed.mapped()) runtime_.release_shared(block.memory);
  }

  // The smallest free block that is large enough, or a new one. Null if the stream was not added, or there is no room.
  std::byte* take(size_t bytes, Stream stream) {
    std::unique_lock lock(mutex_);
    const auto found = blocks_.find(stream);
    if (found == blocks_.end()) return nullptr;
    Block* best = nullptr;
    for (Block& block : found->second)
      if (!block.taken && block.bytes >= bytes && (!best || block.bytes < best->bytes)) best = &block;
    if (best) {
      best->taken = true;
      return best->memory;
    }
    lock.unlock();
    // Rounded up, so that growing arrays leave few blocks behind; but a large one by at most a quarter.
    const size_t unit = bytes <= 64 << 20 ? std::bit_ceil(bytes) : std::bit_floor(bytes) / 4;
    const size_t whole = (bytes + unit - 1) / unit * unit;
    std::byte* memory;
    try {
      memory = runtime_.allocate_shared(whole);
    } catch (const DeviceError&) {
      return nullptr;
    }
    lock.lock();
    found->second.push_back({memory, whole, true});
    return memory;
  }
  // False if the memory is none of its blocks.
  bool give_back(std::byte* memory, Stream stream) noexcept {
    const std::lock_guard lock(mutex_);
    const auto found = blocks_.find(stream);
    if (found == blocks_.end()) return false;
    for (Block& block : found->second) {
      if (block.memory != memory) continue;
      block.taken = false;
      return true;
    }
    return false;
  }

 private:
  struct Block {
    std::byte* memory;
    size_t bytes;
    bool taken;
  };

  DeviceRuntime& runtime_;
  std::mutex mutex_;
  std::map<Stream, std::vector<Block>> blocks_;
};

}  // namespace pycoll

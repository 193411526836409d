// Copies between the memory of different cores or devices. Between cores, the best kind of store depends on the
// machine.
#pragma once
#include <cassert>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "core/buffer.h"

namespace pycoll {

// The kind of store that a copy uses. Ordinary stores go through this core's caches, from which the next reader fetches
// the lines. Streaming (non-temporal) stores bypass them, so that the reader finds the lines in memory. That is many
// times faster on processors whose cores share no cache.
enum class Stores : uint8_t { ordinary, streaming };

// Copies bytes that do not overlap, at a speed that does not depend on their addresses. Streaming stores are ordered
// before any store that follows.
void copy_into(std::byte* dst, const std::byte* src, size_t bytes, Stores stores);

void enqueue_copy(std::byte* dst, const std::byte* src, size_t bytes);

// Copies `src` to `dst`, unless both are the same memory. If either is on a device, the copy is enqueued on the
// thread's stream.
inline void copy_into(Buffer dst, ConstBuffer src, Stores stores = Stores::ordinary) {
  assert(dst.bytes() == src.bytes());
  if (dst.count == 0 || dst.data == src.data) return;
  if (!dst.device.is_host() || !src.device.is_host()) return enqueue_copy(dst.data, src.data, dst.bytes());
  const size_t bytes = dst.bytes();
  if (dst.data + bytes <= src.data || src.data + bytes <= dst.data) return copy_into(dst.data, src.data, bytes, stores);
  std::memmove(dst.data, src.data, bytes);
}

// Sets all bytes to 0. For a device's memory, that is enqueued on the thread's stream.
void fill_with_zeros(Buffer x);

}  // namespace pycoll

// Copies between memory of different cores, or of devices. Between cores it is a question of the machine which stores
// to use.
#pragma once
#include <cassert>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "core/buffer.h"

namespace pycoll {

// ordinary: through this core's caches, where the next reader fetches the lines from. streaming: past them
// (non-temporal), so that the reader finds them in memory: on processors whose cores do not share a cache that is many
// times faster.
enum class Stores : uint8_t { ordinary, streaming };

// dst = src; they do not overlap. Its speed does not depend on where they lie. Streaming stores are ordered before any
// store that follows.
void copy_into(std::byte* dst, const std::byte* src, size_t bytes, Stores stores);

void enqueue_copy(std::byte* dst, const std::byte* src, size_t bytes);

// dst = src; nothing where both are the same memory. Where one of them is a device's, the copy is enqueued on the
// thread's stream.
inline void copy_into(Buffer dst, ConstBuffer src, Stores stores = Stores::ordinary) {
  assert(dst.bytes() == src.bytes());
  if (dst.count == 0 || dst.data == src.data) return;
  if (!dst.device.is_host() || !src.device.is_host()) return enqueue_copy(dst.data, src.data, dst.bytes());
  const size_t bytes = dst.bytes();
  if (dst.data + bytes <= src.data || src.data + bytes <= dst.data) return copy_into(dst.data, src.data, bytes, stores);
  std::memmove(dst.data, src.data, bytes);
}

// All bytes 0; of a device's memory likewise.
void fill_with_zeros(Buffer x);

}  // namespace pycoll

#include "device/segment_pool.h"

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <new>

#include "core/device_runtime.h"

namespace pycoll {
namespace {

constexpr size_t kPinnedLeast = 4096;

size_t rounded(size_t bytes) {
  return std::max(std::bit_ceil(bytes), kPinnedLeast);
}

std::byte* allocate_pinned(size_t bytes) {
  auto* const memory = static_cast<std::byte*>(std::aligned_alloc(kPinnedLeast, bytes));
  if (!memory) throw std::bad_alloc();
  try {
    device_runtime().pin(memory, bytes);
  } catch (...) {
    std::free(memory);
    throw;
  }
  return memory;
}

}  // namespace

SegmentPool::~SegmentPool() {
  for (std::byte* const memory : all_) {
    if (kind_ == Memory::device) {
      device_runtime().release_shared(memory);
    } else {
      device_runtime().unpin(memory);
      std::free(memory);
    }
  }
}

std::byte* SegmentPool::take(size_t bytes) {
  const size_t whole = rounded(bytes);
  std::vector<std::byte*>& free = free_[whole];
  if (free.empty()) {
    std::byte* const memory =
        kind_ == Memory::device ? device_runtime().allocate_shared(whole) : allocate_pinned(whole);
    all_.push_back(memory);
    free.push_back(memory);
  }
  std::byte* const taken = free.back();
  free.pop_back();
  taken_ += whole;
  return taken;
}

void SegmentPool::give_back(std::byte* memory, size_t bytes) {
  free_[rounded(bytes)].push_back(memory);
  taken_ -= rounded(bytes);
}

}  // namespace pycoll

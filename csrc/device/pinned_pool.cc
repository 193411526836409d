#include "device/pinned_pool.h"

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

}  // namespace

PinnedPool::~PinnedPool() {
  for (std::byte* const memory : all_) {
    device_runtime().unpin(memory);
    std::free(memory);
  }
}

std::byte* PinnedPool::take(size_t bytes) {
  const size_t whole = rounded(bytes);
  std::vector<std::byte*>& free = free_[whole];
  if (free.empty()) {
    auto* const memory = static_cast<std::byte*>(std::aligned_alloc(kPinnedLeast, whole));
    if (!memory) throw std::bad_alloc();
    try {
      device_runtime().pin(memory, whole);
    } catch (...) {
      std::free(memory);
      throw;
    }
    all_.push_back(memory);
    free.push_back(memory);
  }
  std::byte* const taken = free.back();
  free.pop_back();
  taken_ += whole;
  return taken;
}

void PinnedPool::give_back(std::byte* memory, size_t bytes) {
  free_[rounded(bytes)].push_back(memory);
  taken_ -= rounded(bytes);
}

}  // namespace pycoll

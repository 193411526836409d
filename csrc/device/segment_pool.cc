#include "device/segment_pool.h"

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <new>
#include <utility>

#include "core/device_runtime.h"
#include "core/error.h"

namespace pycoll {
namespace {

constexpr size_t kPinnedLeast = 4096;
constexpr size_t kMostAhead = 32 << 20;  // bytes of a size class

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

void SegmentPool::grow(size_t bytes, SizeClass& size) {
  all_.push_back(kind_ == Memory::device ? device_runtime().allocate_shared(bytes) : allocate_pinned(bytes));
  size.free.push_back(all_.back());
  ++size.allocated;
}

void SegmentPool::top_up() try {
  for (auto& [bytes, size] : classes_)
    for (const size_t wanted = std::min(std::exchange(size.takes, 0), kMostAhead / bytes); size.allocated < wanted;)
      grow(bytes, size);
} catch (const DeviceError&) {  // An operation can do with less.
}

std::byte* SegmentPool::take(size_t bytes) {
  const size_t whole = rounded(bytes);
  SizeClass& size = classes_[whole];
  if (size.free.empty()) grow(whole, size);
  ++size.takes;
  std::byte* const taken = size.free.back();
  size.free.pop_back();
  taken_ += whole;
  return taken;
}

void SegmentPool::give_back(std::byte* memory, size_t bytes) {
  classes_[rounded(bytes)].free.push_back(memory);
  taken_ -= rounded(bytes);
}

}  // namespace pycoll

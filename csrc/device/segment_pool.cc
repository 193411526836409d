#include "device/segment_pool.h"

#include <algorithm>
#include <bit>
#include <cstdlib>
#include <new>
#include <utility>

#include "core/device_runtime.h"
#include "core/error.h"
#include "core/late_release.h"
#include "core/memory_owner.h"
#include "transport/transport.h"

namespace pycoll {
namespace {

constexpr size_t kPinnedLeast = 4096;
// Bytes that top_up() provides for one operation, and for all. Long operations must leave room for short ones.
constexpr size_t kMostAhead = 24 << 20, kMostKept = 48 << 20;

size_t rounded(size_t bytes) {
  return std::max(std::bit_ceil(bytes), kPinnedLeast);
}

// A short send has to complete without its receiver, so MPI must copy it.
std::shared_ptr<std::byte> allocate_pinned(size_t bytes) {
  auto* const data = static_cast<std::byte*>(std::aligned_alloc(kPinnedLeast, bytes));
  if (!data) throw std::bad_alloc();
  const std::shared_ptr<std::byte> memory(data, [](std::byte* last) { std::free(last); });
  device_runtime().pin(data, bytes);
  return bytes > Transport::kShortSend ? register_scratch({data, bytes}, memory) : memory;
}

}  // namespace

SegmentPool::~SegmentPool() {
  while (!all_.empty()) drop(all_.begin()->first);
}

void SegmentPool::drop(std::byte* memory) {
  kind_ == Memory::device ? device_runtime().release_shared(memory) : device_runtime().unpin(memory);
  all_.erase(memory);
}

void SegmentPool::trim() {
  for (auto& [bytes, size] : classes_) {
    for (std::byte* const memory : size.free) drop(memory);
    size.allocated -= size.free.size(), allocated_ -= size.free.size() * bytes;
    size.free.clear();
  }
}

void SegmentPool::close_after(const DeviceStream& stream) {
  const auto heir = std::make_shared<SegmentPool>(kind_);
  heir->all_.swap(all_);
  release_after(stream, heir);
}

void SegmentPool::grow(size_t bytes, SizeClass& size) {
  const std::shared_ptr<std::byte> pinned = kind_ == Memory::pinned ? allocate_pinned(bytes) : nullptr;
  size.free.push_back(pinned ? pinned.get() : device_runtime().allocate_shared(bytes));
  all_[size.free.back()] = pinned;
  ++size.allocated, allocated_ += bytes;
}

void SegmentPool::top_up() try {
  size_t left = kMostAhead;
  for (auto& [bytes, size] : classes_) {
    const size_t wanted = std::min(std::exchange(size.takes, 0), left / bytes);
    left -= wanted * bytes;
    while (size.allocated < wanted && allocated_ < kMostKept) grow(bytes, size);
  }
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

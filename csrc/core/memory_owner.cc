#include "core/memory_owner.h"

#include <pthread.h>

#include <cstdlib>
#include <map>
#include <mutex>
#include <new>
#include <utility>

namespace pycoll {
namespace {

struct Allocations {
  struct Allocation {
    size_t bytes;
    std::weak_ptr<void> owner;
  };
  std::mutex mutex;
  std::map<const std::byte*, Allocation> by_address;
};

// Returns the registry of allocations. It is never destroyed, because threads free their scratch memory while the
// process exits.
Allocations& allocations() {
  static Allocations* const all = [] {
    const auto unlock = [] { allocations().mutex.unlock(); };
    auto* const made = new Allocations;
    pthread_atfork([] { allocations().mutex.lock(); }, unlock, unlock);
    return made;
  }();
  return *all;
}

bool contains(ConstBytes whole, ConstBytes part) {
  const uintptr_t offset = reinterpret_cast<uintptr_t>(part.data()) - reinterpret_cast<uintptr_t>(whole.data());
  return offset <= whole.size() && part.size() <= whole.size() - offset;
}

thread_local const CallerArrays* innermost = nullptr;

}  // namespace

std::shared_ptr<std::byte> allocate_scratch(size_t bytes) {
  auto* const data = static_cast<std::byte*>(std::aligned_alloc(4096, bytes));
  if (!data) throw std::bad_alloc();
  const std::shared_ptr<std::byte> memory(data, [](std::byte* last) { std::free(last); });
  return bytes < kLeastOwnedBytes ? memory : register_scratch({data, bytes}, memory);
}

std::shared_ptr<std::byte> register_scratch(Bytes memory, std::shared_ptr<void> owner) {
  const std::shared_ptr<std::byte> registered(memory.data(), [owner](std::byte* last) mutable {
    std::unique_lock lock(allocations().mutex);
    allocations().by_address.erase(last);
    lock.unlock();
    owner.reset();
  });
  const std::lock_guard lock(allocations().mutex);
  allocations().by_address[memory.data()] = {memory.size(), registered};
  return registered;
}

std::shared_ptr<void> scratch_owner(ConstBytes range) {
  Allocations& all = allocations();
  const std::lock_guard lock(all.mutex);
  const auto above = all.by_address.upper_bound(range.data());
  if (above == all.by_address.begin()) return nullptr;
  const auto& [data, allocation] = *std::prev(above);
  return contains({data, allocation.bytes}, range) ? allocation.owner.lock() : nullptr;
}

CallerArrays::CallerArrays(ConstBytes in, ConstBytes out, const std::weak_ptr<void>& owner)
    : in_(in), out_(out), owner_(owner), outer_(std::exchange(innermost, this)) {}

CallerArrays::~CallerArrays() {
  innermost = outer_;
}

const CallerArrays* CallerArrays::switch_to(const CallerArrays* arrays) {
  return std::exchange(innermost, arrays);
}

std::shared_ptr<void> CallerArrays::owner_of(ConstBytes range) {
  const CallerArrays* const arrays = innermost;
  return arrays && (contains(arrays->in_, range) || contains(arrays->out_, range)) ? arrays->owner_.lock() : nullptr;
}

}  // namespace pycoll

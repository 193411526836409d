#include "kernel_watch.h"

#include <algorithm>

#include "runtime.h"

namespace stand_in {
namespace {

[[gnu::tls_model("initial-exec")]] thread_local KernelWatch* watch = nullptr;

}  // namespace

KernelWatch::KernelWatch() {
  watch = this;
}

KernelWatch::~KernelWatch() {
  watch = nullptr;
  std::vector<const Page*> pages;
  for (const auto& [_, page] : pages_)
    if (page) pages.push_back(page.get());
  for (const Access how : {Access::read, Access::atomic_read, Access::write, Access::atomic_write}) {
    std::vector<std::pair<uintptr_t, uintptr_t>> ranges;
    for (const auto& [number, page] : pages_) {
      if (!page) continue;
      const uintptr_t first = number * kPage - page->shift;
      const Bytes& bytes = page->touched[size_t(how)];
      if (bytes == Bytes{}) continue;
      const auto is_touched = [&](uintptr_t i) { return bytes[i / 64] >> i % 64 & 1; };
      for (uintptr_t i = 0, end; i < kPage; i = end) {
        for (end = i + 1; end < kPage && is_touched(end) == is_touched(i); ++end) {
        }
        if (is_touched(i) && !page->shift) note_bus(end - i, how);
        if (is_touched(i)) ranges.emplace_back(first + i, first + end);
      }
    }
    std::ranges::sort(ranges);
    for (size_t i = 0, last; i < ranges.size(); i = last + 1) {
      for (last = i; last + 1 < ranges.size() && ranges[last + 1].first == ranges[last].second; ++last) {
      }
      note(reinterpret_cast<void*>(ranges[i].first), ranges[last].second - ranges[i].first, how);
    }
  }
}

KernelWatch::Page* KernelWatch::find(uintptr_t at) {
  const uintptr_t number = at / kPage;
  Known& known = known_[number % known_.size()];
  if (known.page == number) return known.found;
  auto& page = pages_[number];
  if (!page) {
    if (runtime().memory.owns_shadow(at)) {
      const auto found = runtime().memory.find_open(at - DeviceMemory::kShadow);
      // Else it is beside all allocations, which touch() says.
      page =
          std::make_unique<Page>(Page{found ? found->begin : 0, found ? found->end() : 0, DeviceMemory::kShadow, {}});
    } else if (const auto range = runtime().host.find(reinterpret_cast<void*>(at))) {
      page = std::make_unique<Page>(Page{range->begin, range->end(), 0, {}});
    }
  }
  known = {number, page.get()};
  return known.found;
}

bool KernelWatch::touch(uintptr_t at, size_t bytes, Access how) {
  Page* page = nullptr;
  for (uintptr_t byte = at; byte < at + bytes; ++byte) {
    if (!page || byte % kPage == 0) page = find(byte);
    if (!page) return false;
    const uintptr_t address = byte - page->shift;
    if (address < page->begin || address >= page->end) {
      if (!page->shift) return false;
      const auto beside = runtime().memory.find_open(page->begin);
      const std::string where = beside ? text(", beside ", beside->bytes, " bytes that are allocated") : "";
      report(text("a kernel touched device memory at ", reinterpret_cast<void*>(address), where),
             {Call("the kernel"), current_operation()->call, beside ? beside->made : Call()});
    }
    const uintptr_t i = byte % kPage;
    page->touched[size_t(how)][i / 64] |= uint64_t(1) << i % 64;
  }
  return true;
}

namespace {

bool touch(const volatile void* at, size_t bytes, Access how) {
  return watch && watch->touch(reinterpret_cast<uintptr_t>(at), bytes, how);
}
void acquire(const volatile void* word) {
  runtime().accesses.acquire(reinterpret_cast<uintptr_t>(word));
}
void release(const volatile void* word) {
  runtime().accesses.release(reinterpret_cast<uintptr_t>(word));
}

}  // namespace
}  // namespace stand_in

using namespace stand_in;

// ---- What the compiler calls

#define ACCESSES(bytes)                                       \
  STAND_IN_API void __tsan_read##bytes(void* at) {            \
    touch(at, bytes, Access::read);                           \
  }                                                           \
  STAND_IN_API void __tsan_write##bytes(void* at) {           \
    touch(at, bytes, Access::write);                          \
  }                                                           \
  STAND_IN_API void __tsan_unaligned_read##bytes(void* at) {  \
    touch(at, bytes, Access::read);                           \
  }                                                           \
  STAND_IN_API void __tsan_unaligned_write##bytes(void* at) { \
    touch(at, bytes, Access::write);                          \
  }                                                           \
  STAND_IN_API void __tsan_volatile_read##bytes(void* at) {   \
    touch(at, bytes, Access::atomic_read);                    \
  }                                                           \
  STAND_IN_API void __tsan_volatile_write##bytes(void* at) {  \
    touch(at, bytes, Access::atomic_write);                   \
  }
ACCESSES(1)
ACCESSES(2)
ACCESSES(4)
ACCESSES(8)
ACCESSES(16)
STAND_IN_API void __tsan_read_range(void* at, size_t bytes) {
  touch(at, bytes, Access::read);
}
STAND_IN_API void __tsan_write_range(void* at, size_t bytes) {
  touch(at, bytes, Access::write);
}

// Sums and the like order nothing: in kernels they have no order with other memory.
#define ATOMICS(bits)                                                                                       \
  using Word##bits = uint##bits##_t;                                                                        \
  STAND_IN_API Word##bits __tsan_atomic##bits##_load(const volatile Word##bits* at, int) {                  \
    const Word##bits value = __atomic_load_n(at, __ATOMIC_SEQ_CST);                                         \
    if (touch(at, bits / 8, Access::atomic_read)) acquire(at);                                              \
    return value;                                                                                           \
  }                                                                                                         \
  STAND_IN_API void __tsan_atomic##bits##_store(volatile Word##bits* at, Word##bits value, int) {           \
    if (touch(at, bits / 8, Access::atomic_write)) release(at);                                             \
    __atomic_store_n(at, value, __ATOMIC_SEQ_CST);                                                          \
  }                                                                                                         \
  STAND_IN_API Word##bits __tsan_atomic##bits##_fetch_add(volatile Word##bits* at, Word##bits value, int) { \
    touch(at, bits / 8, Access::atomic_write);                                                              \
    return __atomic_fetch_add(at, value, __ATOMIC_SEQ_CST);                                                 \
  }
ATOMICS(8)
ATOMICS(16)
ATOMICS(32)
ATOMICS(64)
STAND_IN_API void __tsan_atomic_thread_fence(int) {
  __atomic_thread_fence(__ATOMIC_SEQ_CST);
}

STAND_IN_API void __tsan_init() {}
STAND_IN_API void __tsan_func_entry(void*) {}
STAND_IN_API void __tsan_func_exit() {}
STAND_IN_API void __tsan_vptr_update(void**, void*) {}
STAND_IN_API void __tsan_vptr_read(void**) {}

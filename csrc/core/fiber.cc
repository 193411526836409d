#include "core/fiber.h"

#include <sys/mman.h>

#include <cstdint>
#include <exception>
#include <new>

#include "core/thread_stack.h"

#ifdef __has_feature
#define PYCOLL_HAS_FEATURE(name) __has_feature(name)
#else
#define PYCOLL_HAS_FEATURE(name) 0
#endif
#if defined(__SANITIZE_ADDRESS__) || PYCOLL_HAS_FEATURE(address_sanitizer)
#include <sanitizer/common_interface_defs.h>
#define PYCOLL_IF_ASAN(statement) statement
#else
#define PYCOLL_IF_ASAN(statement)
#endif
#if defined(__SANITIZE_THREAD__) || PYCOLL_HAS_FEATURE(thread_sanitizer)
#include <sanitizer/tsan_interface.h>
#define PYCOLL_IF_TSAN(statement) statement
#else
#define PYCOLL_IF_TSAN(statement)
#endif

namespace pycoll {
namespace {

// Only the pages that are touched take memory. The guard covers a page of any size.
constexpr size_t kFiberStack = 2 << 20, kFiberGuard = 64 << 10;

thread_local Fiber* running_fiber = nullptr;
// A function that the running fiber wants called on the thread's stack. resume() calls it, and continues the fiber.
thread_local std::function<void()> fiber_request;

}  // namespace

void on_thread_stack(const std::function<void()>& function) {
  if (!running_fiber) return function();
  std::exception_ptr error;
  fiber_request = [&] {
    try {
      on_thread_stack(function);
    } catch (...) {
      error = std::current_exception();
    }
  };
  running_fiber->yield();
  if (error) std::rethrow_exception(error);
}

Fiber::Fiber() {
  void* const memory = mmap(nullptr, kFiberGuard + kFiberStack, PROT_READ | PROT_WRITE,
                            MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_STACK, -1, 0);
  if (memory == MAP_FAILED) throw std::bad_alloc();
  mprotect(memory, kFiberGuard, PROT_NONE);
  stack_ = static_cast<std::byte*>(memory) + kFiberGuard;
  madvise(stack_, kFiberStack, MADV_NOHUGEPAGE);
  getcontext(&own_);
  own_.uc_stack = {.ss_sp = stack_, .ss_flags = 0, .ss_size = kFiberStack};
  own_.uc_link = nullptr;
  const uint64_t self = reinterpret_cast<uintptr_t>(this);  // makecontext() passes only ints.
  makecontext(&own_, reinterpret_cast<void (*)()>(enter), 2, unsigned(self >> 32), unsigned(self));
  PYCOLL_IF_TSAN(tsan_own_ = __tsan_create_fiber(0));
}

Fiber::~Fiber() {
  PYCOLL_IF_TSAN(__tsan_destroy_fiber(tsan_own_));
  munmap(stack_ - kFiberGuard, kFiberGuard + kFiberStack);
}

// The fiber's entry point. It never returns, so the fiber is set up only once for all of its functions.
void Fiber::enter(unsigned high, unsigned low) {
  Fiber& self = *reinterpret_cast<Fiber*>(uintptr_t(uint64_t(high) << 32 | low));
  PYCOLL_IF_ASAN(__sanitizer_finish_switch_fiber(nullptr, &self.caller_stack_, &self.caller_bytes_));
  for (;;) {
    self.body_();
    self.body_ = nullptr;
    self.yield();
  }
}

void Fiber::resume() {
  for (;;) {
    Fiber* const outer = std::exchange(running_fiber, this);
    [[maybe_unused]] void* fake_stack = nullptr;
    PYCOLL_IF_ASAN(__sanitizer_start_switch_fiber(&fake_stack, stack_, kFiberStack));
    PYCOLL_IF_TSAN(tsan_caller_ = __tsan_get_current_fiber(); __tsan_switch_to_fiber(tsan_own_, 0));
    swapcontext(&caller_, &own_);
    PYCOLL_IF_ASAN(__sanitizer_finish_switch_fiber(fake_stack, nullptr, nullptr));
    running_fiber = outer;
    if (!fiber_request) return;
    std::exchange(fiber_request, nullptr)();
  }
}

void Fiber::yield() {
  [[maybe_unused]] void* fake_stack = nullptr;
  PYCOLL_IF_ASAN(__sanitizer_start_switch_fiber(&fake_stack, caller_stack_, caller_bytes_));
  PYCOLL_IF_TSAN(__tsan_switch_to_fiber(tsan_caller_, 0));
  swapcontext(&own_, &caller_);
  PYCOLL_IF_ASAN(__sanitizer_finish_switch_fiber(fake_stack, &caller_stack_, &caller_bytes_));
}

}  // namespace pycoll

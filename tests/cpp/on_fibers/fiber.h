// A stack of its own for each thread of a kernel that runs on the CPU, and the switch from one to another.
#pragma once
#include <ucontext.h>

#include <cstddef>

#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
#include <sanitizer/common_interface_defs.h>
#endif

namespace pycoll::kernels::device::fibers {

struct Stack {
  ucontext_t context;
  void* registers[5];  // of __builtin_setjmp
  bool suspended = false;
  const void* memory = nullptr;
  size_t bytes = 0;
  void* fake = nullptr;  // of the address sanitizer
};

// Makes `stack` begin with `enter`, which never returns.
inline void prepare(Stack& stack, std::byte* memory, size_t bytes, void (*enter)()) {
  stack = {};
  stack.memory = memory, stack.bytes = bytes;
#ifdef __SANITIZE_ADDRESS__
  __asan_unpoison_memory_region(memory, bytes);  // frames of an earlier use that were never returned from
#endif
  getcontext(&stack.context);
  stack.context.uc_stack.ss_sp = memory;
  stack.context.uc_stack.ss_size = bytes;
  makecontext(&stack.context, enter, 0);
}

#ifdef __SANITIZE_ADDRESS__
inline void switch_stacks(Stack& from, Stack& to) {
  __sanitizer_start_switch_fiber(&from.fake, to.memory, to.bytes);
  swapcontext(&from.context, &to.context);
}
// Called first on a stack that was switched to: tells the sanitizer where it is, and learns where `left` is.
inline void arrive(Stack& at, Stack& left) {
  __sanitizer_finish_switch_fiber(at.fake, &left.memory, &left.bytes);
}
#else
// Not swapcontext: it asks the kernel for the signal mask, which takes ten times as long as the switch.
[[gnu::noinline]] inline void switch_stacks(Stack& from, Stack& to) {
  from.suspended = true;
  if (__builtin_setjmp(from.registers)) return;
  if (to.suspended) __builtin_longjmp(to.registers, 1);
  setcontext(&to.context);
}
inline void arrive(Stack&, Stack&) {}
#endif

}  // namespace pycoll::kernels::device::fibers

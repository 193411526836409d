#include "core/interrupt.h"

#include <alloca.h>
#include <signal.h>
#include <sys/syscall.h>
#include <ucontext.h>
#include <unistd.h>

#include <atomic>
#include <exception>
#include <utility>

namespace pycoll {
namespace {

// Not an inline variable: each shared object would have one of its own.
std::atomic<InterruptHook> interrupt_hook{nullptr}, defer_hook{nullptr};
std::atomic<void (*)()> mpi_progress_hook{nullptr};

// A signal handler that has interrupted an InlineCall may wait for something that needs this call to go on. The two
// then take turns on the thread, as coroutines. The handler runs on the thread's own stack, whose bounds Python checks,
// below a gap into which the call's frames can grow.
constexpr size_t kGap = 512 << 10;

// Only the main thread runs Python's handlers, so there is one.
struct Handler {
  enum class State { absent, running, suspended, done, alone } state = State::absent;  // alone: the call has ended
  bool has_yielded = false;
  ucontext_t own, call;
  std::exception_ptr error;
} handler;

bool is_main_thread() {
  return syscall(SYS_gettid) == getpid();
}

// A context restores its signal mask, which must not undo what a handler has changed.
ucontext_t* with_current_mask(ucontext_t& context) {
  pthread_sigmask(SIG_SETMASK, nullptr, &context.uc_sigmask);
  return &context;
}

// Once it has yielded, the frames above the gap are overwritten, and it cannot return.
[[gnu::noinline]] void run_handler(InterruptHook hook) {
  try {
    hook();
  } catch (...) {
    handler.error = std::current_exception();
  }
  handler.state = Handler::State::done;
  if (handler.has_yielded) setcontext(with_current_mask(handler.call));
}

[[gnu::noinline]] void run_below_gap(InterruptHook hook) {
  void* const gap = alloca(kGap);
  run_handler(hook);
  asm volatile("" : : "r"(gap) : "memory");
}

[[gnu::noinline]] void start_handler(InterruptHook hook) {
  handler.state = Handler::State::running, handler.has_yielded = false;
  getcontext(&handler.call);
  if (!handler.has_yielded) run_below_gap(hook);
}

void resume_handler(Handler::State state) {
  handler.state = state;
  swapcontext(&handler.call, with_current_mask(handler.own));
}

std::exception_ptr end_handler() {
  handler.state = Handler::State::absent;
  return std::exchange(handler.error, nullptr);
}

}  // namespace

constinit thread_local InlineCall::State InlineCall::state_ = State::outside;

void InlineCall::finish_handler() {
  if (handler.state != Handler::State::suspended) return;
  resume_handler(Handler::State::alone);
  if (end_handler()) defer_hook.load(std::memory_order_relaxed)();
}

bool InlineCall::yield_from_handler() {
  if (!is_inside() || !is_main_thread() || handler.state != Handler::State::running) return false;
  state_ = State::has_yielded;
  handler.state = Handler::State::suspended, handler.has_yielded = true;
  swapcontext(&handler.own, with_current_mask(handler.call));
  return true;
}

void set_interrupt_hook(InterruptHook hook, InterruptHook defer) {
  defer_hook.store(defer, std::memory_order_relaxed);
  interrupt_hook.store(hook, std::memory_order_relaxed);
}

void set_mpi_progress_hook(void (*hook)()) {
  mpi_progress_hook.store(hook, std::memory_order_release);
}

void poll_interrupt() {
  using State = Handler::State;
  if (const auto hook = mpi_progress_hook.load(std::memory_order_acquire)) hook();
  const InterruptHook hook = interrupt_hook.load(std::memory_order_relaxed);
  if (!hook) return;
  if (!InlineCall::is_inside() || !is_main_thread() || handler.state == State::alone) return hook();
  if (handler.state == State::running) {
    hook();
    return void(InlineCall::yield_from_handler());
  }
  handler.state == State::suspended ? resume_handler(State::running) : start_handler(hook);
  if (handler.state != State::done) return;
  if (const std::exception_ptr error = end_handler()) std::rethrow_exception(error);
}

}  // namespace pycoll

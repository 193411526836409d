#include "core/interrupt.h"

#include <atomic>

#include "core/deadline.h"

namespace pycoll {
namespace {

// These are not inline variables, because each shared object would then have its own.
std::atomic<InterruptHook> interrupt_hook{nullptr};
std::atomic<void (*)()> mpi_progress_hook{nullptr};

// Python cannot be asked whether a signal is pending, so every late call is suspended. After this many seconds, the
// change of threads adds little to it.
constexpr double kSuspendAfter = 0.05;
constexpr double kStallCheck = 0.25;  // seconds

}  // namespace

constinit thread_local InlineCall* InlineCall::current_ = nullptr;

void InlineCall::poll(InterruptHook hook, Resumable wait) {
  if (!hook(Signals::ctrl_c)) return;
  const double now = Deadline::now();
  if (since_ == 0) since_ = now;
  if (wait == Resumable::yes && resumable_ == Resumable::yes && now - since_ >= kSuspendAfter) {
    resumable_ = Resumable::no;
    throw Suspension{};
  }
  if (now - since_ < kStallCheck) return;
  since_ = now;
  if (!is_stalled_()) return;
  runs_handlers_ = true;  // An exception ends the call.
  hook(Signals::all);
  runs_handlers_ = false;
}

void set_interrupt_hook(InterruptHook hook) {
  interrupt_hook.store(hook, std::memory_order_relaxed);
}

void set_mpi_progress_hook(void (*hook)()) {
  mpi_progress_hook.store(hook, std::memory_order_release);
}

void poll_interrupt(Resumable wait) {
  if (const auto hook = mpi_progress_hook.load(std::memory_order_acquire)) hook();
  const InterruptHook hook = interrupt_hook.load(std::memory_order_relaxed);
  if (!hook) return;
  InlineCall* const call = InlineCall::current_;
  call && !call->runs_handlers_ ? call->poll(hook, wait) : void(hook(Signals::all));
}

}  // namespace pycoll

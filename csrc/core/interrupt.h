// What every long wait does now and then, whatever it waits for: let the calling program's signal handlers run.
#pragma once

namespace pycoll {

// Throws Interrupted if the calling program wants the wait to end (Ctrl-C).
using InterruptHook = void (*)();

// Set once, by the bindings, for all modules of the process. `defer` is called if the hook has thrown after the call
// that it interrupted has ended, and has the program raise that exception next.
void set_interrupt_hook(InterruptHook hook, InterruptHook defer);
// The MPI module sets this one, so that the program's own requests make progress during the wait.
void set_mpi_progress_hook(void (*hook)());
void poll_interrupt();

// While this lives, the calling thread runs an operation itself, and so holds its communicator. A signal handler that
// interrupts it may still use that communicator: while the handler waits, the operation goes on. The handler ends
// before the destructor returns. These must not be nested.
class InlineCall {
 public:
  InlineCall() { state_ = State::inside; }
  ~InlineCall() {
    const bool has_yielded = state_ == State::has_yielded;
    state_ = State::outside;
    if (has_yielded) finish_handler();
  }
  InlineCall(const InlineCall&) = delete;
  InlineCall& operator=(const InlineCall&) = delete;

  static bool is_inside() { return state_ != State::outside; }
  // For a wait that does not call poll_interrupt(). False unless this is a signal handler inside such a call.
  static bool yield_from_handler();

 private:
  enum class State { outside, inside, has_yielded };
  static void finish_handler();
  static constinit thread_local State state_;
};

}  // namespace pycoll

// What every long wait does now and then, whatever it waits for: let the calling program's signal handlers run.
#pragma once
#include <functional>

namespace pycoll {

// `ctrl_c` is SIGINT with its default handler, which runs none of the program's code.
enum class Signals { ctrl_c, all };
// Handles those that are pending, and throws Interrupted if the wait is to end. False on a thread that handles none.
using InterruptHook = bool (*)(Signals);

// Set once, by the bindings, for all modules of the process.
void set_interrupt_hook(InterruptHook hook);
// The MPI module sets this one, so that the program's own requests make progress during the wait.
void set_mpi_progress_hook(void (*hook)());

// No error: it unwinds a blocking call whose peers are late, so that the engine's thread can resume it.
struct Suspension {};
enum class Resumable { no, yes };
// Throws Suspension only from a resumable wait in a resumable InlineCall.
void poll_interrupt(Resumable wait = Resumable::no);

// While this lives, the calling thread runs an operation itself, and so holds its communicator, which a signal handler
// may want to use. So handlers run only once the call has ended or is suspended, unless it is stalled and can do
// neither. These must not be nested.
class InlineCall {
 public:
  using IsStalled = std::function<bool()>;

  InlineCall(const IsStalled& is_stalled, Resumable resumable) : is_stalled_(is_stalled), resumable_(resumable) {
    current_ = this;
  }
  ~InlineCall() { current_ = nullptr; }
  InlineCall(const InlineCall&) = delete;
  InlineCall& operator=(const InlineCall&) = delete;

  static bool is_inside() { return current_; }
  // The same for a call that was given this function.
  static bool is_inside(const IsStalled& is_stalled) { return current_ && &current_->is_stalled_ == &is_stalled; }
  static bool runs_handlers() { return current_ && current_->runs_handlers_; }

 private:
  friend void poll_interrupt(Resumable wait);
  void poll(InterruptHook hook, Resumable wait);

  static constinit thread_local InlineCall* current_;
  const IsStalled& is_stalled_;
  Resumable resumable_;
  bool runs_handlers_ = false;
  double since_ = 0;  // the first poll, and later the last check for a stall
};

}  // namespace pycoll

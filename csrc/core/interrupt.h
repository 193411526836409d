// Lets the calling program's signal handlers run now and then during every long wait.
#pragma once
#include <functional>

namespace pycoll {

// The signals that a poll handles. `ctrl_c` is SIGINT with its default handler, which runs none of the program's code.
enum class Signals { ctrl_c, all };
// A function that handles pending signals, and throws Interrupted if the wait is to end. It returns false on a thread
// that handles no signals.
using InterruptHook = bool (*)(Signals);

// Sets the hook for all modules of the process. The bindings call it once.
void set_interrupt_hook(InterruptHook hook);
// Sets a hook by which the MPI module lets the program's own requests progress during a wait.
void set_mpi_progress_hook(void (*hook)());

// An exception that unwinds a blocking call whose peers are late, so that the engine's thread can resume it. It is no
// error.
struct Suspension {};
enum class Resumable { no, yes };
// Runs the hooks during a wait. It throws Suspension only from a resumable wait in a resumable InlineCall.
void poll_interrupt(Resumable wait = Resumable::no);

// Marks the calling thread as running an operation itself, for this object's lifetime. The thread then holds its
// communicator, which a signal handler may want to use. So handlers run only once the call has ended or is suspended,
// unless it is stalled and can do neither. These objects must not be nested.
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
  // Whether the thread is inside the InlineCall that was given this function.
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

// An eventcount, on which a thread sleeps until there may be work for it.
#pragma once
#include <cstddef>

namespace pycoll {

// An eventcount on which one thread waits, and which any thread may notify.
class Wakeup {
 public:
  virtual ~Wakeup() = default;

  // Prepares a wait(), which any later notification ends. The caller checks for earlier work between the two calls.
  virtual void prepare() = 0;
  // Sleeps for at most `seconds` until a notification since prepare(). Returns true if there was one.
  virtual bool wait(double seconds) = 0;
  // Advances all transfers at once, after which only those that may_be_done() are worth testing.
  virtual void move() {}
  virtual bool may_be_done(size_t /*ticket*/) const { return true; }
  // Wakes the thread for work that was published under a lock which it takes between prepare() and wait(). It also
  // wakes a thread that sleeps in a wait of the transport, which then runs the progress hook.
  virtual void notify() = 0;
  // Shortens the transport's next sleep. A wait calls it while a device or another transport has work in flight.
  virtual void shorten_sleep() {}

  // Opens a pipe for a thread that sleeps in another transport. While a PipeSleep is on, notifications write to it.
  virtual int open_pipe() { return -1; }
  enum class PipeSleep { operation, engine };
  virtual void set_sleep(PipeSleep, bool /*is_on*/) {}
};

}  // namespace pycoll

// How a thread sleeps until there may be something to do for it: an eventcount.
#pragma once
#include <cstddef>

namespace pycoll {

// One thread waits; any may notify it.
class Wakeup {
 public:
  virtual ~Wakeup() = default;

  // What is stored and notified of after this ends the wait() that follows. What was stored before is to be looked for
  // between the two.
  virtual void prepare() = 0;
  // Sleeps until a notification since prepare(), at most so long. True if there was one.
  virtual bool wait(double seconds) = 0;
  // For who tests many transfers of a transport in turn: after move(), only those are worth a test that may be done.
  virtual void move() {}
  virtual bool may_be_done(size_t /*ticket*/) const { return true; }
  // For work that was made known under a lock which the thread takes between prepare() and wait(). It also
  // wakes a thread that sleeps in a wait of the transport, which then runs the progress hook.
  virtual void notify() = 0;
  // For the progress hook: the transport's next sleep is to be short, since another transport has work under way.
  virtual void shorten_sleep() {}

  // For a thread that sleeps in another transport. While a PipeSleep is on, notifications write to this pipe.
  virtual int open_pipe() { return -1; }
  enum class PipeSleep { operation, engine };
  virtual void set_sleep(PipeSleep, bool /*is_on*/) {}
};

}  // namespace pycoll

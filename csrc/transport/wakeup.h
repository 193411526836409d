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
  // For work that was made known under a lock which the thread takes between prepare() and wait().
  virtual void notify() = 0;
};

}  // namespace pycoll

// Releases the GIL for a scope. Use it in place of pybind11's gil_scoped_release, which can abort the process at exit.
#pragma once
#include <pybind11/pybind11.h>
#include <unistd.h>

namespace pycoll::bind {

class GilRelease {
 public:
  GilRelease() : state_(PyEval_SaveThread()) {}
  GilRelease(const GilRelease&) = delete;
  GilRelease& operator=(const GilRelease&) = delete;

  // Python before 3.14 calls pthread_exit in a daemon thread that wants the GIL while the interpreter is finalizing.
  // Unwinding out of a destructor would call std::terminate, so the thread sleeps until the process ends, as in 3.14.
  ~GilRelease() {
    try {
      PyEval_RestoreThread(state_);
    } catch (...) {
      for (;;) pause();
    }
  }

 private:
  PyThreadState* const state_;
};

}  // namespace pycoll::bind

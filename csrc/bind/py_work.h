// What Python sees of an asynchronous operation: its Work and its result.
#pragma once
#include <pybind11/pybind11.h>

#include <memory>

#include "bind/device_array.h"
#include "bind/in_flight.h"
#include "bind/parse.h"
#include "bind/py_frames.h"
#include "core/error.h"
#include "core/fork.h"
#include "core/thread_stack.h"
#include "core/work.h"

namespace pycoll::bind {

namespace py = pybind11;

// Wraps a value that holds Python objects, so that any thread of the core can drop it. Its deleter takes the GIL.
template <class Value>
std::shared_ptr<Value> held_by_core(Value&& value) {
  return {new Value(std::move(value)), [](Value* last) {
            if (!Py_IsInitialized()) return;
            on_thread_stack([last] {
              const py::gil_scoped_acquire locked;
              delete last;
            });
          }};
}

struct PyWork {
  std::shared_ptr<Work> work;
  py::object array;
  Device device = {};  // where the arrays are
  CurrentStreams streams = {};
  std::shared_ptr<Ordering> ordering = nullptr;  // It keeps a device's arrays, also of an operation that has failed.
  // Host arrays, held until this object has seen the end. If the engine's thread had the last reference, it would need
  // the GIL just when the waiting thread does.
  std::shared_ptr<void> arrays = nullptr;
  Signature signature = {};
  std::string site = {};  // the call's location in the user's program
  double since = Deadline::now();
  bool unheeded = false;  // The user made the call, and has not waited for it or polled it yet.
  ForkDetector birth;

  PyWork() = default;
  PyWork(PyWork&&) = default;
  ~PyWork();

  std::string what() const { return describe_at(signature, site); }
  std::string text() const;
  void wait(const py::object& timeout) { wait_for(timeout, "wait", false); }
  void synchronize(const py::object& timeout) { wait_for(timeout, "synchronize", true); }
  bool done() {
    check_not_inherited("done");
    unheeded = false;
    work->hurry();
    if (work->ended()) arrays.reset();
    const bool is_done = work->done();
    if (is_done && work->end() && !work->exception()) release();
    return is_done;
  }
  void deliver_by(py::function call) {
    work->expect_passive_call();
    when_done(std::move(call));
  }
  void when_done(py::function call) {
    unheeded = false;
    work->when_done([held = held_by_core(std::move(call))] {
      if (!Py_IsInitialized()) return;
      const py::gil_scoped_acquire locked;
      try {
        (*held)();
      } catch (py::error_already_set& error) {
        error.discard_as_unraisable("a call for the end of an operation");
      }
    });
  }
  py::object source() const { return work->source() < 0 ? py::object(py::none()) : py::int_(work->source()); }
  py::object result() {
    wait(py::none());
    return array;
  }
  py::object exception() {
    try {
      synchronize(py::none());
      return py::none();
    } catch (const Interrupted&) {
      throw;
    } catch (...) {
      py::detail::try_translate_exceptions();
      return py::error_already_set().value();
    }
  }

 private:
  // Seconds past its deadline in which an operation's kernels give up, and its own error is raised.
  static constexpr double kKernelAbortSeconds = 3;

  // A fork lacks the thread that would end the operation.
  void check_not_inherited(const char* name) const {
    PYCOLL_CHECK_AS(Error, !birth.in_fork() || work->ended(), name, ": this process is a fork of the rank that called ",
                    what(), ", and a fork of a rank is not a rank; wait for the operation before the fork");
  }
  void release() {
    const auto kept = std::move(ordering->kept);
    streams.keep_only(array);
  }
  // A device that is stuck still has work of the call, which the caller's later work has to wait for.
  void follow_failed_call() const try {
    const OnDevice on(device);
    streams.hold_up(*work->end(), device);
  } catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
  }
  // Waits for the operation. For device arrays, the host waits for the device if `on_host` is set or an array has no
  // stream. Otherwise the current streams wait.
  void wait_for(const py::object& timeout, const char* name, bool on_host) {
    check_not_inherited(name);
    unheeded = false;
    const double seconds = timeout.is_none() ? Work::kForever : number(timeout, name, "timeout");
    const Deadline deadline = Deadline::after(seconds);
    bool done = work->ended();
    if (!done) {
      const py::gil_scoped_release unlocked;
      done = work->wait(seconds);
    }
    PYCOLL_CHECK_AS(Timeout, done, name, ": the operation was not done within ", seconds, " s; it is still running");
    arrays.reset();
    if (const auto error = work->exception()) {
      if (work->end()) follow_failed_call();
      std::rethrow_exception(error);
    }
    if (!work->end()) return;
    const OnDevice on(device);
    using StreamMatch = CurrentStreams::StreamMatch;
    const StreamMatch held = on_host ? StreamMatch::some : streams.hold_up(*work->end(), device);
    if (held == StreamMatch::some) {
      const bool has_own = seconds < Work::kForever;
      const py::gil_scoped_release unlocked;
      work->end()->wait(Deadline::after(has_own ? deadline.left() : ordering->due->left() + kKernelAbortSeconds), name);
      work->check_end();
    }
    // An allocator reuses memory in the order of the call's stream, which must not overtake the operation.
    if (ordering->kept && (held != StreamMatch::others || streams.defer_reuse())) release();
  }
};

}  // namespace pycoll::bind

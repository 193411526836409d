#include "bind/py_work.h"

namespace pycoll::bind {

PyWork::~PyWork() {
  if (!work || !unheeded || birth.in_fork() || work->done()) return;
  const py::error_scope raised;  // The program may be exiting with an exception, which says more.
  if (raised.type) return;
  try {
    warn_user(
        concat("the Work of ", what(),
               " was dropped while it is under way: nothing will say when its arrays are free, or that it failed"));
  } catch (py::error_already_set& error) {
    error.discard_as_unraisable("a Work that was dropped");
  }
}

std::string PyWork::text() const {
  const char* const state = !work->done() ? "under way" : work->exception() ? "failed" : "done";
  const double seconds = double(int64_t(1000 * (Deadline::now() - since))) / 1000;
  return concat("<pycoll.Work ", what(), ": ", state, ", started ", seconds, " s ago>");
}

void bind_work(py::module_& m) {
  py::class_<PyWork, std::shared_ptr<PyWork>>(m, "Work",
                                              "An operation under way, as returned by a call with wait=False.")
      .def("__repr__", &PyWork::text)
      .def("wait", &PyWork::wait, py::arg("timeout") = py::none(),
           "Waits until the operation is done, at most `timeout` seconds (None: until the operation's own deadline). "
           "For arrays on a CUDA device, it waits until all work is enqueued there; the current stream then waits for "
           "that work.\n\n"
           "Raises the operation's error, or Timeout if `timeout` passed first; the operation then goes on.")
      .def("synchronize", &PyWork::synchronize, py::arg("timeout") = py::none(),
           "Waits like wait(), and for arrays on a CUDA device also until the device has written the result.")
      .def("done", &PyWork::done, "Returns True if the operation has succeeded or failed. Never waits.")
      .def("_when_done", &PyWork::when_done, py::arg("call"),
           "Calls `call()` once the operation has succeeded or failed. It runs on the thread that ends the operation, "
           "so it must be short.")
      .def("_deliver_by", &PyWork::deliver_by, py::arg("call"),
           "Registers a callback like _when_done, but does not start a receive's timeout.")
      .def_property_readonly("source", &PyWork::source,
                             "The rank that sent a received message, or None until the message has arrived.")
      .def("result", &PyWork::result,
           "Waits, then returns the array that holds the result; raises the operation's error.")
      .def("exception", &PyWork::exception, "Waits, then returns the operation's error, or None.");
}

}  // namespace pycoll::bind

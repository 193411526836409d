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
           "Waits until the operation is done, at most `timeout` seconds (none: as long as the operation's own "
           "deadline). Of arrays on a CUDA device: until all is enqueued there; the current stream then waits for "
           "it.\n\n"
           "Raises the operation's error, or Timeout if `timeout` passed first; the operation then goes on.")
      .def("synchronize", &PyWork::synchronize, py::arg("timeout") = py::none(),
           "As wait, and for arrays on a CUDA device until the result is there.")
      .def("done", &PyWork::done, "True if the operation has ended, well or not. Never waits.")
      .def("_when_done", &PyWork::when_done, py::arg("call"),
           "Calls `call()` once the operation has ended, well or not: on the thread that ends it, so it must be short.")
      .def("_deliver_by", &PyWork::deliver_by, py::arg("call"), "As _when_done, but it starts no receive's timeout.")
      .def_property_readonly("source", &PyWork::source,
                             "Of a receive: the rank that sent the message; None until it has come.")
      .def("result", &PyWork::result,
           "Waits, then returns the array that holds the result; raises the operation's error.")
      .def("exception", &PyWork::exception, "Waits, then returns the operation's error, or None.");
}

}  // namespace pycoll::bind

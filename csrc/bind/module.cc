// _core: the core library for Python. No logic here: each method borrows, lets go of the GIL, calls.
#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/errors.h"
#include "core/error.h"
#include "core/interrupt.h"
#include "core/log.h"
#include "device/nccl_library.h"

namespace {

// Lets Python's signal handlers run in a long wait; an exception of theirs (KeyboardInterrupt) ends it.
void run_signal_handlers() {
  if (!Py_IsInitialized()) return;
  const pybind11::gil_scoped_acquire locked;
  if (PyErr_CheckSignals() != 0) throw pycoll::Interrupted("interrupted by a signal");
}

// The exception of a handler that has outlasted the interrupted call is raised as soon as that call has returned.
void defer_exception() {
  const pybind11::gil_scoped_acquire locked;
  const auto raise = [](void* held) {
    const std::unique_ptr<pybind11::error_already_set> error(static_cast<pybind11::error_already_set*>(held));
    error->restore();
    return -1;
  };
  Py_AddPendingCall(raise, new pybind11::error_already_set);
}

void log(const char* level, const std::string& sentence) {
  if (!Py_IsInitialized()) return;
  const pybind11::gil_scoped_acquire locked;
  pybind11::module_::import("pycoll.logger").attr("log").attr(level)("%s", sentence);
}

std::vector<std::string> nccl_files() {
  const pybind11::gil_scoped_acquire locked;
  return pybind11::module_::import("pycoll.environment.nccl").attr("files")().cast<std::vector<std::string>>();
}

}  // namespace

PYBIND11_MODULE(_core, m) {
  m.doc() = "The core of pycoll: communicators, transports, kernels.";
  pycoll::bind::translate_errors();
  pycoll::set_interrupt_hook(run_signal_handlers, defer_exception);
  pycoll::set_log_hook(log);
  pycoll::set_nccl_finder(nccl_files);
  pycoll::bind::bind_work(m);
  pycoll::bind::bind_plain_call(m);
  pycoll::bind::bind_transport(m);
  pycoll::bind::bind_tls(m);
  pycoll::bind::bind_tcp(m);
  pycoll::bind::bind_device(m);
  pycoll::bind::bind_backup(m);
  pycoll::bind::bind_stream_mark(m);
  pycoll::bind::bind_codec(m);
  pycoll::bind::bind_membership(m);
  pycoll::bind::bind_trace(m);
  pycoll::bind::bind_communicator(m);
  pycoll::bind::bind_predict(m);
  pycoll::bind::bind_kernels(m);
}

// _core: the core library for Python. It has no logic: each method borrows its arrays, releases the GIL and calls the
// core.
#include <pybind11/stl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <csignal>

#include "bind/bind.h"
#include "bind/errors.h"
#include "core/error.h"
#include "core/interrupt.h"
#include "core/log.h"
#include "device/nccl_library.h"

namespace {

bool is_main_thread() {
  return syscall(SYS_gettid) == getpid();
}

// These are the builtins behind the module `signal`, whose own Python code would run every pending handler.
pybind11::handle getsignal, default_int_handler;

// Lets Python's signal handlers run in a long wait; an exception of theirs (KeyboardInterrupt) ends it.
bool run_signal_handlers(pycoll::Signals signals) {
  if (!Py_IsInitialized()) return false;
  const pybind11::gil_scoped_acquire locked;
  if (signals == pycoll::Signals::all ? PyErr_CheckSignals() != 0
                                      : getsignal(SIGINT).is(default_int_handler) && PyOS_InterruptOccurred())
    throw pycoll::Interrupted("interrupted by a signal");
  return is_main_thread();
}

using LogLine = std::pair<const char*, std::string>;

int write_line(void* owned) {
  const std::unique_ptr<LogLine> line(static_cast<LogLine*>(owned));
  try {
    pybind11::module_::import("pycoll.base.logger").attr("log").attr(line->first)("%s", line->second);
    return 0;
  } catch (pybind11::error_already_set& error) {
    error.restore();
    return -1;
  }
}

// Writes a log line. Python's logging would run signal handlers, so inside a blocking call the line is deferred until
// that has returned.
void log(const char* level, const std::string& sentence) {
  if (!Py_IsInitialized()) return;
  const pybind11::gil_scoped_acquire locked;
  auto* const line = new LogLine(level, sentence);
  if (pycoll::InlineCall::is_inside() && is_main_thread() && Py_AddPendingCall(write_line, line) == 0) return;
  if (write_line(line) != 0) throw pybind11::error_already_set();
}

std::vector<std::string> nccl_files() {
  const pybind11::gil_scoped_acquire locked;
  return pybind11::module_::import("pycoll.runtime.environment.nccl").attr("files")().cast<std::vector<std::string>>();
}

}  // namespace

PYBIND11_MODULE(_core, m) {
  m.doc() = "The core of pycoll: communicators, transports, kernels.";
  pycoll::bind::translate_errors();
  const auto signal = pybind11::module_::import("_signal");
  getsignal = getattr(signal, "getsignal").release();
  default_int_handler = getattr(signal, "default_int_handler").release();
  pycoll::set_interrupt_hook(run_signal_handlers);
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
  pycoll::bind::bind_payloads(m);
  pycoll::bind::bind_low_rank(m);
  pycoll::bind::bind_membership(m);
  pycoll::bind::bind_trace(m);
  pycoll::bind::bind_communicator(m);
  pycoll::bind::bind_predict(m);
  pycoll::bind::bind_kernels(m);
}

#include "bind/py_frames.h"

#include <pybind11/pybind11.h>

#include <array>

namespace pycoll::bind {
namespace py = pybind11;
namespace {

// Cached facts about a Python function. Every asynchronous call needs them, and computing them takes longer than a
// short operation.
struct Code {
  py::object code;  // held, so that its address is not reused
  bool of_communicator = false, of_package = false, is_library_code = false;
  std::string file;
  long instruction = -2;  // the instruction that `site` belongs to
  std::string site;
};

PyFrameObject* as_frame(const py::object& frame) {
  return reinterpret_cast<PyFrameObject*>(frame.ptr());
}

// Converts a string without str(), which would run pending signal handlers while the caller may hold a communicator
// that they use.
std::string string_of(const py::object& text) {
  return py::isinstance<py::str>(text) ? text.cast<std::string>() : "";
}

// Returns the cache entry of a frame's code. It is valid until Python code runs, or this is called again.
Code& code_of(const py::object& frame) {
  static auto& known = *new std::array<Code, 251>;  // guarded by the GIL
  auto code = py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(PyFrame_GetCode(as_frame(frame))));
  Code& place = known[uintptr_t(code.ptr()) % known.size()];
  if (place.code.is(code)) return place;
  const std::string module = string_of(frame.attr("f_globals").attr("get")("__name__", ""));
  const std::string file = string_of(code.attr("co_filename"));
  const bool of_package = module.starts_with("pycoll.");
  const bool wraps = module == "contextlib" || module.starts_with("torch.");
  const py::object old = std::move(place.code);
  place = {std::move(code),
           module.starts_with("pycoll.comm.") || module.starts_with("pycoll.runtime.membership.") ||
               module.starts_with("pycoll.runtime.probes."),
           of_package,
           of_package || wraps || module == "pycoll",
           file.substr(file.rfind('/') + 1),
           -2,
           ""};
  return place;
}

struct Found {
  py::object frame;  // null if there is none
  int level;         // the stack level for a warning
};

// Returns the innermost frame whose code is not `skipped`.
Found first_frame(bool Code::* skipped) {
  auto frame = py::reinterpret_borrow<py::object>(reinterpret_cast<PyObject*>(PyEval_GetFrame()));
  int level = 1;
  for (; frame && code_of(frame).*skipped; ++level)
    frame = py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(PyFrame_GetBack(as_frame(frame))));
  return {frame, frame ? level : 1};
}

}  // namespace

std::string call_site() {
  const py::gil_scoped_acquire locked;
  static const py::handle lasti = PyUnicode_InternFromString("f_lasti");
  const py::object frame = first_frame(&Code::is_library_code).frame;
  if (!frame) return "";
  const long instruction = py::cast<long>(py::getattr(frame, lasti));
  Code& code = code_of(frame);
  if (code.instruction != instruction) {
    code.site = code.file + ":" + std::to_string(PyFrame_GetLineNumber(as_frame(frame)));
    code.instruction = instruction;
  }
  return code.site;
}

bool called_by_user() {
  const py::object frame = first_frame(&Code::of_communicator).frame;
  return !frame || !code_of(frame).of_package;
}

void warn_user(const std::string& sentence) {
  if (PyErr_WarnEx(PyExc_RuntimeWarning, sentence.c_str(), first_frame(&Code::of_communicator).level) != 0)
    throw py::error_already_set();
}

}  // namespace pycoll::bind

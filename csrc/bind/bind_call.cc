#include "bind/bind.h"
#include "bind/parse.h"
#include "bind/py_call.h"

namespace pycoll::bind {
namespace {

// Implements _call(operation, x, out, result, wait, **options) of _core.pyi. It parses its arguments itself, because
// pybind11 would take longer than a small operation.
PyObject* call(PyObject* self, PyObject* const* given, Py_ssize_t count, PyObject* names) {
  try {
    PYCOLL_CHECK(count == 5, "_call: got ", count, " arguments, wanted operation, x, out, result and wait");
    const auto argument = [&](int i) { return py::reinterpret_borrow<py::object>(given[i]); };
    PyCall call(py::cast<Communicator&>(py::handle(self)), parse_kind(text_of(given[0], "operation")), argument(1),
                argument(2), {names, given + count});
    if (!PyObject_IsTrue(given[4])) return py::cast(call.submit(argument(3))).release().ptr();
    call.run();
    return Py_NewRef(given[3]);
  } catch (...) {
    py::detail::try_translate_exceptions();
    return nullptr;
  }
}

}  // namespace

void bind_call(py::handle communicator_class) {
  static PyMethodDef method = {"_call", reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(call)),
                               METH_FASTCALL | METH_KEYWORDS, nullptr};
  communicator_class.attr("_call") = py::reinterpret_steal<py::object>(
      PyDescr_NewMethod(reinterpret_cast<PyTypeObject*>(communicator_class.ptr()), &method));
}

}  // namespace pycoll::bind

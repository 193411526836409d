// What the backend of torch.distributed asks before a call. Takes its arguments as Python has them: by way of pybind11
// that would cost more than the answer.
#include "bind/bind.h"
#include "bind/borrow.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// is_plain(x) and is_plain(x, other, times): see _core.pyi.
PyObject* is_plain(PyObject*, PyObject* const* given, Py_ssize_t count) {
  try {
    PYCOLL_CHECK(count == 1 || count == 3, "is_plain: got ", count, " arguments, wanted x, or x, other and times");
    const auto x = glance_at(given[0]);
    if (!x || count == 1) return PyBool_FromLong(x.has_value());
    const auto other = glance_at(given[1]);
    return PyBool_FromLong(other && other->dtype == x->dtype && other->count == x->count * py::cast<size_t>(given[2]));
  } catch (...) {
    py::detail::try_translate_exceptions();
    return nullptr;
  }
}

}  // namespace

void bind_glance(py::module_& m) {
  static PyMethodDef functions[] = {
      {"is_plain", reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(is_plain)), METH_FASTCALL, nullptr}, {}};
  if (PyModule_AddFunctions(m.ptr(), functions) != 0) throw py::error_already_set();
}

}  // namespace pycoll::bind

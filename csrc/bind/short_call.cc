#include "bind/short_call.h"

#include <structmember.h>

#include <cstddef>

#include "bind/borrow.h"
#include "bind/errors.h"
#include "bind/py_call.h"
#include "comm/communicator.h"

namespace pycoll::bind {
namespace {

struct ShortAllreduce {
  PyObject ob_base;
  vectorcallfunc call;
  PyObject* full;        // the method in Python
  PyObject* attributes;  // __wrapped__, __doc__ and so on
};

bool is_short(PyObject* const* arguments, size_t count, PyObject* keywords) {
  return count == 2 && !keywords && !PyList_CheckExact(arguments[1]) && !PyTuple_CheckExact(arguments[1]);
}

// arguments: the communicator first.
PyObject* run_allreduce(PyObject* self, PyObject* const* arguments, size_t count, PyObject* keywords) {
  if (!is_short(arguments, size_t(PyVectorcall_NARGS(count)), keywords))
    return PyObject_Vectorcall(reinterpret_cast<ShortAllreduce*>(self)->full, arguments, count, keywords);
  try {
    Communicator& communicator = py::cast<Communicator&>(py::handle(arguments[0]));
    const Borrowed x(arguments[1], "allreduce", Access::write);
    if (!x.buffer().device.is_host())
      return PyObject_Vectorcall(reinterpret_cast<ShortAllreduce*>(self)->full, arguments, count, keywords);
    Call call;
    call.kind = Kind::allreduce;
    call.out = x.buffer();
    call.in = call.out;
    call.site = call_site;
    InFlight::check(call, communicator);
    {
      const py::gil_scoped_release unlocked;
      communicator.run(call);
    }
    return Py_NewRef(arguments[1]);
  } catch (...) {
    py::detail::try_translate_exceptions();
    return nullptr;
  }
}

PyObject* allreduce(PyObject* self, PyObject* const* arguments, size_t count, PyObject* keywords) {
  PyObject* const result = run_allreduce(self, arguments, count, keywords);
  if (!result && PyVectorcall_NARGS(count) > 0) share_error(arguments[0]);
  return result;
}

PyObject* method_of(PyObject* self, PyObject* instance, PyObject*) {
  return instance ? PyMethod_New(self, instance) : Py_NewRef(self);
}

void release(PyObject* self) {
  PyTypeObject* const type = Py_TYPE(self);
  Py_DECREF(reinterpret_cast<ShortAllreduce*>(self)->full);
  Py_XDECREF(reinterpret_cast<ShortAllreduce*>(self)->attributes);
  PyObject_Free(self);
  Py_DECREF(type);
}

// Python calls what has these flags as it calls its own methods: without an object that binds it to the communicator.
PyTypeObject* make_type() {
  static PyMemberDef members[] = {
      {"__vectorcalloffset__", T_PYSSIZET, offsetof(ShortAllreduce, call), READONLY, nullptr},
      {"__dictoffset__", T_PYSSIZET, offsetof(ShortAllreduce, attributes), READONLY, nullptr},
      {nullptr, 0, 0, 0, nullptr}};
  static PyType_Slot slots[] = {{Py_tp_call, reinterpret_cast<void*>(PyVectorcall_Call)},
                                {Py_tp_descr_get, reinterpret_cast<void*>(method_of)},
                                {Py_tp_dealloc, reinterpret_cast<void*>(release)},
                                {Py_tp_members, members},
                                {0, nullptr}};
  static PyType_Spec spec = {
      "pycoll._core.ShortAllreduce", sizeof(ShortAllreduce), 0,
      Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_VECTORCALL | Py_TPFLAGS_METHOD_DESCRIPTOR | Py_TPFLAGS_IMMUTABLETYPE, slots};
  PyObject* const type = PyType_FromSpec(&spec);
  if (!type) throw py::error_already_set();
  return reinterpret_cast<PyTypeObject*>(type);
}

py::object shortened(const py::function& full) {
  static PyTypeObject* const type = make_type();
  ShortAllreduce* const made = PyObject_New(ShortAllreduce, type);
  if (!made) throw py::error_already_set();
  made->call = allreduce;
  made->full = py::object(full).release().ptr();
  made->attributes = nullptr;
  const auto method = py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(made));
  for (const char* name : {"__module__", "__name__", "__qualname__", "__doc__"}) method.attr(name) = full.attr(name);
  method.attr("__wrapped__") = full;
  return method;
}

}  // namespace

void bind_short_allreduce(py::module_& m) {
  m.def("short_allreduce", &shortened, py::arg("method"));
}

}  // namespace pycoll::bind

// The calls of the torch.distributed backend on plain tensors. They parse their arguments themselves, because pybind11
// would take longer than a short operation.
#include "bind/bind.h"
#include "bind/errors.h"
#include "bind/parse.h"
#include "bind/py_call.h"

namespace pycoll::bind {
namespace {

// Implements is_plain(x) and is_plain(x, other) of _core.pyi.
PyObject* is_plain(PyObject*, PyObject* const* given, Py_ssize_t count) {
  try {
    PYCOLL_CHECK(count == 1 || count == 2, "is_plain: got ", count, " arguments, wanted x, or x and other");
    const auto x = glance_at(given[0]);
    if (!x || count == 1) return PyBool_FromLong(x.has_value());
    const auto other = glance_at(given[1]);
    if (!other || other->dtype != x->dtype) Py_RETURN_FALSE;
    return PyBool_FromLong(x->data + x->bytes() <= other->data || other->data + other->bytes() <= x->data);
  } catch (...) {
    py::detail::try_translate_exceptions();
    return nullptr;
  }
}

// Borrows the call's tensors. It returns false unless they are plain and valid, and the backend's slow path then copies
// them or reports the error in torch's terms.
bool take_tensors(PyObject* x, PyObject* out, const Communicator& communicator, Call& call,
                  std::vector<Borrowed>& borrowed) {
  const bool gives = call.kind != Kind::barrier && call.kind != Kind::recv;
  if (gives == (x == Py_None)) return false;
  borrowed.reserve(2);
  for (PyObject* const tensor : {x, out == x ? Py_None : out}) {
    if (tensor == Py_None) continue;
    std::optional<Borrowed> plain = Borrowed::at_a_glance(tensor);
    if (!plain) return false;
    borrowed.push_back(std::move(*plain));
  }
  if (borrowed.empty()) return call.kind == Kind::barrier;
  if (borrowed.front().buffer().dtype != borrowed.back().buffer().dtype) return false;
  call.in.dtype = borrowed.front().buffer().dtype;
  if (x != Py_None) call.in = borrowed.front().buffer();
  if (out != Py_None) call.out = borrowed.back().buffer();
  try {
    set_counts(call, communicator.rank(), communicator.size(), {}, {});
  } catch (const InvalidArgument&) {
    return false;
  }
  return true;
}

// Whether any function of a tuple returns true. The loop is faster here than in Python.
bool any_true(PyObject* functions) {
  PYCOLL_CHECK(PyTuple_Check(functions), "got obstacles that are no tuple");
  for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(functions); ++i) {
    const auto answer = py::reinterpret_steal<py::object>(PyObject_CallNoArgs(PyTuple_GET_ITEM(functions, i)));
    if (!answer) throw py::error_already_set();
    if (PyObject_IsTrue(answer.ptr())) return true;
  }
  return false;
}

// Runs a blocking call. For a message that is not ready, it returns false and leaves the arrays to the caller.
template <class Arrays>
bool run_blocking(Communicator& communicator, Call& call, Arrays& arrays) {
  call.site = call_site;
  const auto owner = point_to_point(call.kind) ? nullptr : share_with_mpi(communicator, call, arrays);
  const py::gil_scoped_release unlocked;
  if (point_to_point(call.kind)) return communicator.run_if_ready(call);
  communicator.run(call);
  return true;
}

// Implements call_plain(communicator, operation, x, out, op, root, tag, wait, obstacles) of _core.pyi.
PyObject* call_plain(PyObject*, PyObject* const* given, Py_ssize_t count) {
  Call call;
  try {
    Communicator* const communicator = count == 9 ? communicator_of(given[0]) : nullptr;
    if (!communicator || any_true(given[8])) Py_RETURN_NONE;
    const std::string_view name = text_of(given[1], "operation");
    call.kind = parse_kind(name);
    if (given[4] != Py_None) call.op = parse_op(given[4]);
    call.root = whole<int>(given[5], name, "root");
    call.tag = whole<uint64_t>(given[6], name, "tag");
    call.lenient = point_to_point(call.kind);
    std::vector<Borrowed> borrowed;
    if (!take_tensors(given[2], given[3], *communicator, call, borrowed)) Py_RETURN_NONE;
    InFlight::check(call, *communicator);
    if (given[7] == Py_True && run_blocking(*communicator, call, borrowed)) Py_RETURN_TRUE;
    return py::cast(PyCall(*communicator, std::move(call), std::move(borrowed)).submit(py::none())).release().ptr();
  } catch (...) {
    py::detail::try_translate_exceptions();
  }
  if (!point_to_point(call.kind)) share_error(given[0]);
  return nullptr;
}

// Implements allreduce_plain(communicator, x, op, obstacles) of _core.pyi.
PyObject* allreduce_plain(PyObject*, PyObject* const* given, Py_ssize_t count) {
  Communicator* const communicator = count == 4 ? communicator_of(given[0]) : nullptr;
  if (!communicator) Py_RETURN_FALSE;
  try {
    if (any_true(given[3])) Py_RETURN_FALSE;
    std::optional<Borrowed> x = Borrowed::at_a_glance(given[1]);
    if (!x || is_complex(x->buffer().dtype)) Py_RETURN_FALSE;
    Call call;
    call.kind = Kind::allreduce;
    call.op = parse_op(given[2]);
    call.in = call.out = x->buffer();
    InFlight::check(call, *communicator);
    return PyBool_FromLong(run_blocking(*communicator, call, x));
  } catch (...) {
    py::detail::try_translate_exceptions();
  }
  share_error(given[0]);
  return nullptr;
}

template <auto function>
PyMethodDef fast(const char* name) {
  return {name, reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(function)), METH_FASTCALL, nullptr};
}

}  // namespace

void bind_plain_call(py::module_& m) {
  static PyMethodDef functions[] = {
      fast<is_plain>("is_plain"), fast<call_plain>("call_plain"), fast<allreduce_plain>("allreduce_plain"), {}};
  if (PyModule_AddFunctions(m.ptr(), functions) != 0) throw py::error_already_set();
}

}  // namespace pycoll::bind

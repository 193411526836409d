#include "bind/short_call.h"

#include <structmember.h>

#include <algorithm>
#include <array>
#include <climits>
#include <cstddef>

#include "bind/borrow.h"
#include "bind/errors.h"
#include "bind/parse.h"
#include "bind/py_call.h"
#include "comm/communicator.h"

namespace pycoll::bind {
namespace {

// The meaning of a method's parameter. A call that passes a kOther parameter anything but its default is not short.
enum Role : uint8_t { kX, kOut, kOp, kRoot, kSource, kTag, kTimeout, kOther };
using Given = std::array<PyObject*, kOther>;  // indexed by role; null for a default

struct Parameter {
  PyObject* name;           // interned, as the keywords of a call are
  PyObject* default_value;  // its default, or null
  Role role;
};

struct ShortCall {
  PyObject ob_base;
  vectorcallfunc call;
  PyObject* full;        // the method in Python, which holds the parameters' names and defaults
  PyObject* attributes;  // __wrapped__, __doc__ and so on
  Kind kind;
  size_t positional, required, count;  // counts of the parameters after self
  Parameter parameters[16];
};

// Sorts the arguments by role. Returns false if the Python method has to handle them.
bool sort_arguments(const ShortCall& method, PyObject* const* arguments, size_t count, PyObject* keywords,
                    Given& given) {
  if (count > method.positional) return false;
  uint32_t seen = 0;
  for (size_t i = 0; i < count + (keywords ? size_t(PyTuple_GET_SIZE(keywords)) : 0); ++i) {
    size_t place = std::min(i, count);
    if (i >= count)
      while (place < method.count && method.parameters[place].name != PyTuple_GET_ITEM(keywords, i - count)) ++place;
    if (place == method.count) return false;
    seen |= 1u << place;
    const Parameter& parameter = method.parameters[place];
    if (arguments[i] == parameter.default_value) continue;
    if (parameter.role == kOther) return false;
    given[parameter.role] = arguments[i];
  }
  return (~seen & ((1u << method.required) - 1)) == 0;
}

template <class Integer>
bool take_number(PyObject* given, Integer& into) {
  if (!given) return true;
  int overflow = 0;
  const long value = PyLong_CheckExact(given) ? PyLong_AsLongAndOverflow(given, &overflow) : -1;
  into = Integer(value);
  return value >= 0 && value <= INT_MAX;
}

bool take_options(const Given& given, Call& call) {
  if (!take_number(given[kRoot], call.root) || !take_number(given[kSource], call.source)) return false;
  if (!take_number(given[kTag], call.tag)) return false;
  if (given[kOp]) call.op = parse_op(given[kOp]);
  if (given[kTimeout]) call.timeout = seconds(given[kTimeout], name_of(call.kind));
  return call.op != ReduceOp::premul_sum;
}

// The objects that a rank reads, writes and returns. Null means that it has no such array. None means that the Python
// method has to create it, or report it missing.
struct Operands {
  PyObject *in, *out, *result;
};
Operands operands_of(const Given& given, Kind kind, bool at_root) {
  PyObject *const x = given[kX], *const out = given[kOut] ? given[kOut] : Py_None, *const sum = given[kOut] ? out : x;
  switch (kind) {
    case Kind::barrier: return {nullptr, nullptr, Py_None};
    case Kind::allreduce:
    case Kind::broadcast: return {x, sum, sum};
    case Kind::reduce: return {x, at_root ? sum : nullptr, sum};
    case Kind::gather: return {x, at_root ? out : nullptr, at_root ? out : Py_None};
    case Kind::scatter: return {at_root ? x : nullptr, out, out};
    case Kind::send: return {x, nullptr, x};
    case Kind::recv: return {nullptr, x, x};
    default: return {x, out, out};
  }
}

bool is_single(PyObject* array) {
  return !array || (array != Py_None && !PyList_CheckExact(array) && !PyTuple_CheckExact(array));
}

// Runs a short call, and returns a borrowed reference to its result. If the call is not short, it does nothing and
// returns null.
PyObject* run_short(Communicator& communicator, Kind kind, const Given& given) {
  Call call;
  call.kind = kind;
  if (!take_options(given, call)) return nullptr;
  const auto [x, out, result] = operands_of(given, kind, communicator.rank() == call.root);
  if (!is_single(x) || !is_single(out)) return nullptr;
  const Use use = reduces(kind) ? Use::computed : Use::moved;
  std::optional<Borrowed> read, written;
  if (x && x != out) call.in = read.emplace(x, name_of(kind).data(), Access::read, use).buffer();
  if (out) call.out = written.emplace(out, name_of(kind).data(), Access::write, use).buffer();
  if (x == out) call.in = call.out;
  if (!x) call.in.dtype = call.out.dtype;
  if (!call.in.device.is_host() || !call.out.device.is_host()) return nullptr;
  if (out && call.in.dtype != call.out.dtype) return nullptr;
  set_counts(call, communicator.rank(), communicator.size(), {}, {});
  call.site = call_site;
  InFlight::check(call, communicator);
  const auto owner = share_with_mpi(communicator, call, read, written);
  const py::gil_scoped_release unlocked;
  communicator.run(call);
  return result;
}

// Raises if an operation that takes no codec is given one. Python's own TypeError would not say where a codec goes, and
// would not reach the other ranks.
void check_no_codec(const ShortCall& method, const Communicator& communicator, PyObject* keywords) {
  if (method.kind == Kind::allreduce || method.kind == Kind::reduce_scatter || method.kind == Kind::allgather) return;
  for (Py_ssize_t i = 0; keywords && i < PyTuple_GET_SIZE(keywords); ++i)
    if (PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(keywords, i), "codec") == 0)
      throw InvalidArgument(concat(name_of(method.kind), ": rank ", communicator.world_rank(communicator.rank()),
                                   " got a codec, which only allreduce, reduce_scatter and allgather take"));
}

// The vectorcall entry point, whose first argument is the communicator.
PyObject* call_short_or_full(PyObject* self, PyObject* const* arguments, size_t flagged, PyObject* keywords) {
  const ShortCall& method = *reinterpret_cast<ShortCall*>(self);
  const size_t count = size_t(PyVectorcall_NARGS(flagged));
  Communicator* const communicator = count ? communicator_of(arguments[0]) : nullptr;
  PyObject* result = nullptr;
  try {
    Given given{};
    if (communicator && sort_arguments(method, arguments + 1, count - 1, keywords, given))
      result = run_short(*communicator, method.kind, given);
    if (result) return Py_NewRef(result);
    if (communicator) check_no_codec(method, *communicator, keywords);
    result = PyObject_Vectorcall(method.full, arguments, flagged, keywords);
  } catch (...) {
    py::detail::try_translate_exceptions();
  }
  if (!result && count && !point_to_point(method.kind)) share_error(arguments[0]);
  return result;
}

PyObject* method_of(PyObject* self, PyObject* instance, PyObject*) {
  return instance ? PyMethod_New(self, instance) : Py_NewRef(self);
}

void release(PyObject* self) {
  PyTypeObject* const type = Py_TYPE(self);
  Py_DECREF(reinterpret_cast<ShortCall*>(self)->full);
  Py_XDECREF(reinterpret_cast<ShortCall*>(self)->attributes);
  PyObject_Free(self);
  Py_DECREF(type);
}

// Creates the ShortCall type. With these flags, Python calls it like a built-in method, without creating a bound method
// object.
PyTypeObject* make_type() {
  static PyMemberDef members[] = {{"__vectorcalloffset__", T_PYSSIZET, offsetof(ShortCall, call), READONLY, nullptr},
                                  {"__dictoffset__", T_PYSSIZET, offsetof(ShortCall, attributes), READONLY, nullptr},
                                  {nullptr, 0, 0, 0, nullptr}};
  static PyType_Slot slots[] = {{Py_tp_call, reinterpret_cast<void*>(PyVectorcall_Call)},
                                {Py_tp_descr_get, reinterpret_cast<void*>(method_of)},
                                {Py_tp_dealloc, reinterpret_cast<void*>(release)},
                                {Py_tp_members, members},
                                {0, nullptr}};
  static PyType_Spec spec = {
      "pycoll._core.ShortCall", sizeof(ShortCall), 0,
      Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_VECTORCALL | Py_TPFLAGS_METHOD_DESCRIPTOR | Py_TPFLAGS_IMMUTABLETYPE, slots};
  PyObject* const type = PyType_FromSpec(&spec);
  if (!type) throw py::error_already_set();
  return reinterpret_cast<PyTypeObject*>(type);
}

Role role_of(std::string_view name, Kind kind) {
  if (name == "root" || name == "to" || (name == "source" && kind == Kind::recv)) return kRoot;
  constexpr std::string_view names[kOther] = {"x", "out", "op", "root", "source", "tag", "timeout"};
  return Role(std::find(names, names + kOther, name) - names);
}

void read_parameters(ShortCall& method, const py::function& full) {
  const py::object code = full.attr("__code__"), last = full.attr("__defaults__");
  const py::tuple names = code.attr("co_varnames");
  const py::dict by_name = full.attr("__kwdefaults__");
  method.positional = code.attr("co_argcount").cast<size_t>() - 1;
  method.required = method.positional - (last.is_none() ? 0 : py::len(last));
  method.count = method.positional + code.attr("co_kwonlyargcount").cast<size_t>();
  PYCOLL_CHECK(method.count <= std::size(method.parameters), "short_call: got ", method.count, " parameters");
  for (size_t i = 0; i < method.count; ++i) {
    const py::object name = names[i + 1];
    PyObject* const default_value = i < method.required     ? nullptr
                                    : i < method.positional ? PyTuple_GET_ITEM(last.ptr(), i - method.required)
                                                            : py::object(by_name[name]).ptr();
    method.parameters[i] = {name.ptr(), default_value, role_of(std::string(py::str(name)), method.kind)};
  }
}

py::object wrap_method(const py::function& full) {
  static PyTypeObject* const type = make_type();
  ShortCall* const made = PyObject_New(ShortCall, type);
  if (!made) throw py::error_already_set();
  made->call = call_short_or_full;
  made->full = py::object(full).release().ptr();
  made->attributes = nullptr;
  const auto method = py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(made));
  made->kind = parse_kind(std::string(py::str(full.attr("__name__"))));
  read_parameters(*made, full);
  for (const char* name : {"__module__", "__name__", "__qualname__", "__doc__", "__annotations__"})
    method.attr(name) = full.attr(name);
  method.attr("__wrapped__") = full;
  return method;
}

}  // namespace

void bind_short_call(py::module_& m) {
  m.def("short_call", &wrap_method, py::arg("method"));
}

}  // namespace pycoll::bind

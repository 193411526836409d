// How a tensor of torch is borrowed, without torch's headers or libraries.
#include <string>
#include <string_view>
#include <unordered_map>

#include "bind/array_facts.h"
#include "bind/borrow.h"
#include "bind/device_array.h"
#include "bind/dlpack.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// The interned names of a tensor's attributes. A short call spends most of its time on these look-ups.
struct Names {
  static py::handle interned(const char* name) { return PyUnicode_InternFromString(name); }
  const py::handle dtype = interned("dtype"), is_cpu = interned("is_cpu"), is_contiguous = interned("is_contiguous"),
                   is_conj = interned("is_conj"), is_neg = interned("is_neg"),
                   requires_grad = interned("requires_grad"), data_ptr = interned("data_ptr"),
                   numel = interned("numel"), untyped_storage = interned("untyped_storage"),
                   storage_offset = interned("storage_offset"), nbytes = interned("nbytes");
};
const Names& names() {
  static const Names all;
  return all;
}

py::object call_method(py::handle object, py::handle name) {
  PyObject* const result = PyObject_CallMethodNoArgs(object.ptr(), name.ptr());
  if (!result) throw py::error_already_set();
  return py::reinterpret_steal<py::object>(result);
}

bool is_true(const py::object& answer) {
  return answer.ptr() == Py_True;
}

// Returns the DType of a torch.dtype. These are singletons, so they are cached by address.
std::optional<DType> known_dtype(const py::object& dtype) {
  static std::unordered_map<PyObject*, DType> known;
  if (const auto found = known.find(dtype.ptr()); found != known.end()) return found->second;
  const std::string text = py::str(dtype);  // "torch.float32"
  const auto named = from_name(text.substr(text.find('.') + 1));
  if (named) known[dtype.inc_ref().ptr()] = *named;
  return named;
}

DType torch_dtype(py::handle tensor, const char* operation, Use use) {
  const py::object dtype = py::getattr(tensor, names().dtype);
  if (const auto known = known_dtype(dtype)) return *known;
  const std::string text = py::str(dtype);
  const auto moved = use == Use::moved ? moved_as(text.substr(text.find('.') + 1)) : std::nullopt;
  if (!moved) refuse_dtype(operation, tensor, text);
  return *moved;
}

// Raises unless the tensor has plain storage of its own. It is slow, and only used for suspicious tensors.
void check_storage(py::handle tensor, const char* operation) {
  const std::string why = py::str(py::module_::import("pycoll.base.device_arrays").attr("lacks_storage")(tensor));
  PYCOLL_CHECK(why.empty(), operation, ": got ", why);
}

// Whether the class is torch.Tensor or torch.nn.Parameter. A subclass may override any attribute, or warn on access.
bool is_of_torch(py::handle tensor) {
  const std::string_view name = Py_TYPE(tensor.ptr())->tp_name;
  return name == "Tensor" || name == "Parameter";
}

size_t number_of(py::handle object, py::handle method) {
  const size_t answer = PyLong_AsSize_t(call_method(object, method).ptr());
  if (answer == size_t(-1) && PyErr_Occurred()) throw py::error_already_set();
  return answer;
}

// Whether the tensor is lazily conjugated or negated, so that its memory differs from its values.
bool is_lazy(py::handle tensor, DType dtype) {
  const bool complex = is_complex(dtype) || dtype == DType::u32;  // u32: complex32
  return (complex && is_true(call_method(tensor, names().is_conj))) || is_true(call_method(tensor, names().is_neg));
}

// Whether autograd would have to record a write. torch's own in-place operations refuse such a tensor, too.
bool is_tracked_by_autograd(py::handle tensor) {
  return is_true(py::getattr(tensor, names().requires_grad)) &&
         py::cast<bool>(py::module_::import("torch").attr("is_grad_enabled")());
}

// Returns the tensor's storage if it holds all these elements, and null otherwise. The address alone proves nothing,
// since without memory it is the offset from 0. A borrower holds the storage, because the tensor can be given other
// memory (`x.data = y`).
py::object storage_with(const Buffer& elements, py::handle tensor) {
  const Names& attributes = names();
  const size_t before = number_of(tensor, attributes.storage_offset) * size_of(elements.dtype);
  py::object storage = call_method(tensor, attributes.untyped_storage);
  if (!elements.count) return storage;
  const bool has =
      uintptr_t(elements.data) > before && number_of(storage, attributes.nbytes) >= before + elements.bytes();
  return has ? storage : py::object();
}

// Returns torch's DLPack exchange API, which describes a tensor in one C call. It is null for classes other than Tensor
// and Parameter, and if torch has none.
const DLPackExchange* exchange_of(py::handle tensor) {
  struct Class {
    PyTypeObject* type;  // a strong reference
    const DLPackExchange* exchange;
  };
  static Class classes[2] = {};
  PyTypeObject* const type = Py_TYPE(tensor.ptr());
  for (const Class& each : classes)
    if (each.type == type) return each.exchange;
  if (!is_of_torch(tensor)) return nullptr;
  const py::handle own = py::type::handle_of(tensor);
  const std::string module = py::str(own.attr("__module__"));
  if (module != "torch" && module != "torch.nn.parameter") return nullptr;
  const py::object capsule = py::getattr(own, "__dlpack_c_exchange_api__", py::none());
  const DLPackExchange* exchange = nullptr;
  if (PyCapsule_IsValid(capsule.ptr(), "dlpack_exchange_api"))
    exchange = static_cast<const DLPackExchange*>(PyCapsule_GetPointer(capsule.ptr(), "dlpack_exchange_api"));
  while (exchange && exchange->major != 1) exchange = exchange->older;
  if (exchange && !exchange->describe) exchange = nullptr;
  own.inc_ref();
  classes[module == "torch" ? 0 : 1] = {type, exchange};
  return exchange;
}

// Returns the elements of a contiguous host tensor that is not lazy, and nothing for any other object.
std::optional<Buffer> plain_elements_of(py::handle tensor) {
  const DLPackExchange* const exchange = exchange_of(tensor);
  if (!exchange) return {};
  DLTensor facts;
  if (exchange->describe(tensor.ptr(), &facts) != 0) {
    PyErr_Clear();
    return {};
  }
  if (facts.device.type != DLTensor::kCpu || facts.dtype.lanes != 1 || !facts.contiguous()) return {};
  // DLPack reports torch's narrower integers, such as uint4, as having 8 bits.
  const auto dtype = facts.dtype.bits > 8 ? from_dlpack_type(facts.dtype.code, facts.dtype.bits)
                                          : known_dtype(py::getattr(tensor, names().dtype));
  if (!dtype || !facts.data || is_lazy(tensor, *dtype)) return {};
  return Buffer{facts.first(), facts.count(), *dtype};
}

}  // namespace

std::optional<Buffer> glance_at(py::handle tensor) {
  const auto elements = plain_elements_of(tensor);
  return elements && !is_true(py::getattr(tensor, names().requires_grad)) ? elements : std::nullopt;
}

// Borrows a torch tensor, or returns false if the object is none.
bool Borrowed::from_tensor(py::handle array, const char* operation, Access access, Use use) {
  if (from_plain_tensor(array, access)) return true;
  if (!PyObject_HasAttr(array.ptr(), names().data_ptr.ptr())) return false;
  if (!is_of_torch(array)) check_storage(array, operation);
  try {
    from_torch(array, operation, access, use);
  } catch (const std::exception&) {  // Sparse tensors, for one, raise when they are asked for their memory.
    check_storage(array, operation);
    throw;
  }
  return true;
}

// Borrows a valid, contiguous host tensor. It returns false for any other, and from_torch() then reports what is wrong.
bool Borrowed::from_plain_tensor(py::handle tensor, Access access) {
  const auto elements = plain_elements_of(tensor);
  return elements && !(access == Access::write && is_tracked_by_autograd(tensor)) && hold(*elements, tensor);
}

std::optional<Borrowed> Borrowed::at_a_glance(py::handle tensor) {
  const auto elements = plain_elements_of(tensor);  // torch's backends ignore whether it requires a gradient.
  if (Borrowed borrowed; elements && borrowed.hold(*elements, tensor)) return borrowed;
  return {};
}

bool Borrowed::hold(const Buffer& elements, py::handle tensor) {
  buffer_ = elements;
  try {
    keep_ = storage_with(buffer_, tensor);
  } catch (const py::error_already_set&) {  // Tensors inside torch.func's transforms show no storage.
    return false;
  }
  return bool(keep_);
}

void Borrowed::from_torch(py::handle tensor, const char* operation, Access access, Use use) {
  const Names& attributes = names();
  const DType dtype = torch_dtype(tensor, operation, use);
  const bool on_host = is_true(py::getattr(tensor, attributes.is_cpu));
  PYCOLL_CHECK(on_host || is_true(tensor.attr("is_cuda")), operation, ": got a tensor on ",
               std::string(py::str(tensor.attr("device"))), ", wanted one in CPU memory or on a CUDA device");
  want_contiguous(is_true(call_method(tensor, attributes.is_contiguous)), operation, tensor);
  PYCOLL_CHECK(!is_lazy(tensor, dtype), operation,
               ": got a lazily conjugated or negated tensor, wanted .resolve_conj() or .resolve_neg()");
  PYCOLL_CHECK(access == Access::read || !is_tracked_by_autograd(tensor), operation,
               ": got a tensor that requires grad, wanted .detach() of it, or to be called under torch.no_grad()");
  const size_t address = number_of(tensor, attributes.data_ptr);
  buffer_ = {reinterpret_cast<std::byte*>(address), number_of(tensor, attributes.numel), dtype};
  keep_ = storage_with(buffer_, tensor);
  PYCOLL_CHECK(keep_, operation, ": got a tensor without memory, wanted one with plain storage of its own");
  if (!on_host) {
    load_device_runtime(concat(operation, ": got a tensor on a CUDA device"));
    buffer_.device.cuda = py::cast<int16_t>(tensor.attr("get_device")());
    stream_ = torch_stream(buffer_.device);
  }
}

}  // namespace pycoll::bind

#include "bind/borrow.h"

#include <cstring>
#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>

#include "bind/array_facts.h"
#include "bind/device_array.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// DLPack's C structures, version 0.8 (https://dmlc.github.io/dlpack/latest/c_api.html).
struct DLTensor {
  void* data;
  struct {
    int32_t type, id;
  } device;
  int32_t ndim;
  struct {
    uint8_t code, bits;
    uint16_t lanes;
  } dtype;
  int64_t* shape;
  int64_t* strides;
  uint64_t byte_offset;
};
struct DLManagedTensor {
  DLTensor tensor;
  void* context;
  void (*deleter)(DLManagedTensor*);
};

// Names of what a tensor is asked for, made once: a short call spends most of its time on these questions.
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

// torch.dtype objects are singletons: looked up by address, after the first time.
DType torch_dtype(py::handle tensor, const char* operation, Use use) {
  static std::unordered_map<PyObject*, DType> known;
  const py::object dtype = py::getattr(tensor, names().dtype);
  if (const auto found = known.find(dtype.ptr()); found != known.end()) return found->second;
  const std::string text = py::str(dtype);  // "torch.float32"
  const std::string name = text.substr(text.find('.') + 1);
  if (const auto named = from_name(name)) return known[dtype.inc_ref().ptr()] = *named;
  const auto moved = use == Use::moved ? moved_as(name) : std::nullopt;
  if (!moved) refuse_dtype(operation, tensor, text);
  return *moved;
}

// Raises unless the tensor has plain storage of its own. It is slow, and for tensors that have given cause for doubt.
void check_storage(py::handle tensor, const char* operation) {
  const std::string why = py::str(py::module_::import("pycoll.device_arrays").attr("lacks_storage")(tensor));
  PYCOLL_CHECK(why.empty(), operation, ": got ", why);
}

// Whether the class is torch.Tensor or torch.nn.Parameter. A subclass may answer anything, and warn when it is asked.
bool is_of_torch(py::handle tensor) {
  const std::string_view name = Py_TYPE(tensor.ptr())->tp_name;
  return name == "Tensor" || name == "Parameter";
}

// The elements of a contiguous tensor. data_ptr() alone says nothing: without memory it is the offset from address 0.
Buffer memory_of(py::handle tensor, DType dtype, const char* operation) {
  const auto number = [](py::handle of, py::handle name) { return py::cast<size_t>(call_method(of, name)); };
  const Names& ask = names();
  const size_t address = number(tensor, ask.data_ptr), count = number(tensor, ask.numel);
  const size_t before = number(tensor, ask.storage_offset) * size_of(dtype);
  const size_t stored = number(call_method(tensor, ask.untyped_storage), ask.nbytes);
  PYCOLL_CHECK(!count || (address > before && stored >= before + count * size_of(dtype)), operation,
               ": got a tensor without memory, wanted one with plain storage of its own");
  return {reinterpret_cast<std::byte*>(address), count, dtype};
}

// Arrays of JAX and TensorFlow never change, though DLPack would hand out their memory.
void want_mutable(py::handle array, const char* operation) {
  const std::string module = py::str(py::type::handle_of(array).attr("__module__"));
  const char* const library = module.starts_with("jax") ? "JAX" : module.starts_with("tensorflow") ? "TensorFlow" : "";
  PYCOLL_CHECK(
      !*library, operation, ": got an array of ", library,
      ", which never changes, wanted memory for the result: give a NumPy array as out=, or numpy.array(x) as x");
}

}  // namespace

Borrowed::Borrowed(py::handle array, const char* operation, Access access, Use use) {
  if (PyObject_CheckBuffer(array.ptr()) && from_buffer(array, operation, access)) return;
  if (PyObject_HasAttr(array.ptr(), names().data_ptr.ptr())) {
    if (!is_of_torch(array)) check_storage(array, operation);
    try {
      from_torch(array, operation, access, use);
    } catch (const std::exception&) {  // Sparse tensors, for one, raise when they are asked for their memory.
      check_storage(array, operation);
      throw;
    }
    return;
  }
  if (access == Access::write) want_mutable(array, operation);
  if (py::hasattr(array, "__array_interface__")) {
    from_interface(array, operation, access, use);
  } else if (py::hasattr(array, "__cuda_array_interface__")) {
    from_cuda_interface(array, operation, access);
  } else {
    PYCOLL_CHECK(py::hasattr(array, "__dlpack__"), operation, ": got a ", type_of(array),
                 ", wanted a NumPy array, a torch tensor, or anything with the buffer protocol or DLPack");
    from_dlpack(array, operation, use);
  }
}

Borrowed::~Borrowed() {
  if (view_.obj) PyBuffer_Release(&view_);
}

Borrowed::Borrowed(Borrowed&& other) noexcept
    : buffer_(other.buffer_),
      stream_(other.stream_),
      host_waits_(other.host_waits_),
      view_(other.view_),
      keep_(std::move(other.keep_)) {
  other.view_.obj = nullptr;
}

void Borrowed::hold_memory() {
  const py::handle untyped_storage = names().untyped_storage;
  if (keep_ && PyObject_HasAttr(keep_.ptr(), untyped_storage.ptr())) keep_ = call_method(keep_, untyped_storage);
}

// False if the object cannot export its element type this way (bfloat16 of ml_dtypes).
bool Borrowed::from_buffer(py::handle array, const char* operation, Access access) {
  if (PyObject_GetBuffer(array.ptr(), &view_, PyBUF_STRIDES | PyBUF_FORMAT) != 0) {
    PyErr_Clear();
    view_.obj = nullptr;
    return false;
  }
  // From here on the destructor does not run if this throws: release by hand.
  const auto refuse = [&](const std::string& sentence) {
    PyBuffer_Release(&view_);
    if (access == Access::write) want_mutable(array, operation);
    throw InvalidArgument(sentence);
  };
  const char* format = view_.format ? view_.format : "B";
  if (*format == '>' || *format == '!') {
    if (view_.itemsize > 1)
      refuse(
          concat(operation, ": got a ", type_of(array), " of big-endian elements, wanted this machine's byte order"));
    ++format;
  } else if (*format == '<' || *format == '=' || *format == '@' || *format == '|') {
    ++format;
  }
  const auto dtype = from_format(format, size_t(view_.itemsize));
  if (!dtype)
    refuse(concat(operation, ": got a ", type_of(array), " of elements \"", view_.format,
                  "\", wanted float16, bfloat16, float32, float64, int8-64, uint8-64, bool, complex64 or complex128"));
  if (!PyBuffer_IsContiguous(&view_, 'C'))
    refuse(concat(operation, ": got a non-contiguous ", type_of(array),
                  ", wanted C-contiguous memory (make it with numpy.ascontiguousarray)"));
  if (access == Access::write && view_.readonly)
    refuse(
        concat(operation, ": got a read-only ", type_of(array), ", wanted memory that the result can be written to"));
  buffer_ = {static_cast<std::byte*>(view_.buf), size_t(view_.len / view_.itemsize), *dtype};
  return true;
}

void Borrowed::from_torch(py::handle tensor, const char* operation, Access access, Use use) {
  const Names& ask = names();
  const DType dtype = torch_dtype(tensor, operation, use);
  const bool on_host = is_true(py::getattr(tensor, ask.is_cpu));
  PYCOLL_CHECK(on_host || is_true(tensor.attr("is_cuda")), operation, ": got a tensor on ",
               std::string(py::str(tensor.attr("device"))), ", wanted one in CPU memory or on a CUDA device");
  want_contiguous(is_true(call_method(tensor, ask.is_contiguous)), operation, tensor);
  const bool conjugated = (dtype == DType::c64 || dtype == DType::c128 || dtype == DType::u32) &&  // u32: complex32
                          is_true(call_method(tensor, ask.is_conj));
  PYCOLL_CHECK(!conjugated && !is_true(call_method(tensor, ask.is_neg)), operation,
               ": got a lazily conjugated or negated tensor, wanted .resolve_conj() or .resolve_neg()");
  // As torch's own operations in place: autograd would not see the write.
  if (access == Access::write && is_true(py::getattr(tensor, ask.requires_grad)))
    PYCOLL_CHECK(!py::cast<bool>(py::module_::import("torch").attr("is_grad_enabled")()), operation,
                 ": got a tensor that requires grad, wanted .detach() of it, or to be called under torch.no_grad()");
  buffer_ = memory_of(tensor, dtype, operation);
  if (!on_host) {
    load_device_runtime(concat(operation, ": got a tensor on a CUDA device"));
    buffer_.device.cuda = py::cast<int16_t>(tensor.attr("get_device")());
    stream_ = torch_stream(buffer_.device);
  }
  keep_ = py::reinterpret_borrow<py::object>(tensor);
}

// NumPy arrays of element types that the buffer protocol does not know.
void Borrowed::from_interface(py::handle array, const char* operation, Access access, Use use) {
  const auto interface = array.attr("__array_interface__").cast<py::dict>();
  const std::string name = py::str(array.attr("dtype").attr("name"));
  auto dtype = from_name(name);
  if (!dtype && use == Use::moved) dtype = moved_as(name);
  if (!dtype) refuse_dtype(operation, array, name);
  want_contiguous(array.attr("flags").attr("c_contiguous").cast<bool>(), operation, array);
  const auto data = interface["data"].cast<std::pair<uintptr_t, bool>>();
  PYCOLL_CHECK(access == Access::read || !data.second, operation, ": got a read-only ", type_of(array),
               ", wanted memory that the result can be written to");
  buffer_ = {reinterpret_cast<std::byte*>(data.first), array.attr("size").cast<size_t>(), *dtype};
  keep_ = py::reinterpret_borrow<py::object>(array);
}

void Borrowed::from_dlpack(py::handle array, const char* operation, Use use) {
  constexpr int kCpu = 1, kCuda = 2;
  std::pair<int, int> where{kCpu, 0};  // of those who do not say
  if (py::hasattr(array, "__dlpack_device__")) where = array.attr("__dlpack_device__")().cast<std::pair<int, int>>();
  const auto [place, number] = where;
  PYCOLL_CHECK(place == kCpu || place == kCuda, operation, ": got a ", type_of(array), " on DLPack device ", place,
               ", wanted CPU memory or a CUDA device");
  py::object capsule;
  Device device;
  if (place == kCuda) {
    load_device_runtime(concat(operation, ": got a ", type_of(array), " on a CUDA device"));
    device.cuda = int16_t(number);
    stream_ = dlpack_stream(device);  // which the array's library makes wait until the array is ready
    host_waits_ = true;
    capsule = array.attr("__dlpack__")(py::arg("stream") = reinterpret_cast<uintptr_t>(*stream_));
  } else {
    capsule = array.attr("__dlpack__")();
  }
  auto* const managed = static_cast<DLManagedTensor*>(PyCapsule_GetPointer(capsule.ptr(), "dltensor"));
  if (!managed) throw py::error_already_set();
  const DLTensor& t = managed->tensor;
  std::optional<DType> dtype;
  if (t.dtype.lanes == 1) dtype = from_dlpack_type(t.dtype.code, t.dtype.bits);
  if (!dtype && use == Use::moved && t.dtype.lanes * t.dtype.bits == 8) dtype = DType::u8;
  if (!dtype)
    refuse_dtype(operation, array, concat("DLPack type ", int(t.dtype.code), " of ", int(t.dtype.bits), " bits"));
  size_t count = 1;
  bool contiguous = true;
  for (int d = t.ndim - 1; d >= 0; --d) {
    if (t.strides && t.shape[d] > 1) contiguous &= t.strides[d] == int64_t(count);
    count *= size_t(t.shape[d]);
  }
  want_contiguous(contiguous || count == 0, operation, array);
  buffer_ = {static_cast<std::byte*>(t.data) + t.byte_offset, count, dtype.value(), device};
  keep_ = py::make_tuple(capsule, array);
}

}  // namespace pycoll::bind

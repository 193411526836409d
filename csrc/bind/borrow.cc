#include "bind/borrow.h"

#include <pybind11/numpy.h>

#include <array>
#include <cstring>
#include <optional>
#include <string>
#include <utility>

#include "bind/array_facts.h"
#include "bind/device_array.h"
#include "bind/dlpack.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// A cache of the element types of recent NumPy descriptors, which it holds so that their addresses are not reused.
// NumPy has one for each ordinary type, but an array that was unpickled brings its own.
struct Descriptors {
  struct Known {
    PyObject* descriptor;
    DType dtype;
  };
  PyTypeObject* ndarray = nullptr;
  std::array<Known, 24> known = {};
  size_t added = 0;

  const Known* find(const PyObject* descriptor) const {
    for (const Known& each : known)
      if (each.descriptor == descriptor) return &each;
    return nullptr;
  }
  void learn(py::handle array, DType dtype) {
    PyTypeObject* const type = Py_TYPE(array.ptr());
    if (PyType_HasFeature(type, Py_TPFLAGS_HEAPTYPE) || std::strcmp(type->tp_name, "numpy.ndarray")) return;
    ndarray = type;
    PyObject* const descriptor = py::detail::array_proxy(array.ptr())->descr;
    if (find(descriptor)) return;
    Py_XDECREF(std::exchange(known[added++ % known.size()], {Py_NewRef(descriptor), dtype}).descriptor);
  }
};
constinit Descriptors descriptors;  // guarded by the GIL

// Raises for arrays of JAX and TensorFlow, which are immutable although DLPack would hand out their memory.
void want_mutable(py::handle array, const char* operation) {
  const std::string module = py::str(py::type::handle_of(array).attr("__module__"));
  const char* const library = module.starts_with("jax") ? "JAX" : module.starts_with("tensorflow") ? "TensorFlow" : "";
  PYCOLL_CHECK(
      !*library, operation, ": got an array of ", library,
      ", which never changes, wanted memory for the result: give a NumPy array as out=, or numpy.array(x) as x");
}

}  // namespace

Borrowed::Borrowed(py::handle array, const char* operation, Access access, Use use) {
  if (from_known_ndarray(array, access)) return;
  if (PyObject_CheckBuffer(array.ptr()) && from_buffer(array, operation, access)) return;
  if (from_tensor(array, operation, access, use)) return;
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
      has_interface_(other.has_interface_),
      view_(other.view_),
      keep_(std::move(other.keep_)) {
  other.view_.obj = nullptr;
}

// Reads an ndarray's C structure directly. It returns false for an unknown or invalid array, which the slower methods
// then cache or report.
bool Borrowed::from_known_ndarray(py::handle array, Access access) {
  if (Py_TYPE(array.ptr()) != descriptors.ndarray) return false;
  const auto& facts = *py::detail::array_proxy(array.ptr());
  using Api = py::detail::npy_api;
  const int wanted = Api::NPY_ARRAY_C_CONTIGUOUS_ | (access == Access::write ? Api::NPY_ARRAY_WRITEABLE_ : 0);
  // The sign bit marks views of broadcast_arrays(), which NumPy exports as read-only.
  if ((facts.flags & wanted) != wanted || facts.flags < 0) return false;
  const auto* const known = descriptors.find(facts.descr);
  if (!known) return false;
  size_t count = 1;
  for (int axis = 0; axis < facts.nd; ++axis) count *= size_t(facts.dimensions[axis]);
  buffer_ = {reinterpret_cast<std::byte*>(facts.data), count, known->dtype};
  keep_ = py::reinterpret_borrow<py::object>(array);
  return true;
}

// Borrows by the buffer protocol. Returns false if that cannot export the element type, as for bfloat16 of ml_dtypes.
bool Borrowed::from_buffer(py::handle array, const char* operation, Access access) {
  if (PyObject_GetBuffer(array.ptr(), &view_, PyBUF_STRIDES | PyBUF_FORMAT) != 0) {
    PyErr_Clear();
    view_.obj = nullptr;
    return false;
  }
  // The destructor does not run if the constructor throws, so the view is released explicitly.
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
  descriptors.learn(array, *dtype);
  return true;
}

// Borrows a NumPy array whose element type the buffer protocol does not know.
void Borrowed::from_interface(py::handle array, const char* operation, Access access, Use use) {
  const auto interface = array.attr("__array_interface__").cast<py::dict>();
  const std::string name = py::str(array.attr("dtype").attr("name"));
  auto dtype = from_name(name);
  if (dtype) descriptors.learn(array, *dtype);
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
  constexpr int kCpu = DLTensor::kCpu, kCuda = DLTensor::kCuda;
  std::pair<int, int> where{kCpu, 0};  // the default without __dlpack_device__
  if (py::hasattr(array, "__dlpack_device__")) where = array.attr("__dlpack_device__")().cast<std::pair<int, int>>();
  const auto [place, number] = where;
  PYCOLL_CHECK(place == kCpu || place == kCuda, operation, ": got a ", type_of(array), " on DLPack device ", place,
               ", wanted CPU memory or a CUDA device");
  py::object capsule;
  Device device;
  if (place == kCuda) {
    load_device_runtime(concat(operation, ": got a ", type_of(array), " on a CUDA device"));
    device.cuda = int16_t(number);
    stream_ = dlpack_stream(device);
    host_waits_ = true;
    capsule = export_on(*stream_, array, device);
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
  want_contiguous(t.contiguous(), operation, array);
  buffer_ = {t.first(), t.count(), dtype.value(), device};
  keep_ = py::make_tuple(capsule, array);
}

}  // namespace pycoll::bind

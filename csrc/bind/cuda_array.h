// Arrays in device memory, borrowed through __cuda_array_interface__.
#pragma once
#include <pybind11/pybind11.h>

#include <initializer_list>
#include <string>

#include "bind/borrow.h"
#include "core/device_stream.h"
#include "core/error.h"

namespace pycoll::bind {

struct CudaArray {
  const char* name;
  std::byte* data = nullptr;
  size_t count = 0;  // elements

  // Borrows an array whose typestr must be `type`, "<f4" or "|u1". Raises InvalidArgument instead of copying.
  CudaArray(const py::handle& object, const char* name, std::string_view type, Access access) : name(name) {
    PYCOLL_CHECK(py::hasattr(object, "__cuda_array_interface__"), "cuda: ", name,
                 " is no array of a CUDA device: it has no __cuda_array_interface__");
    const auto facts = object.attr("__cuda_array_interface__").cast<py::dict>();
    const auto typestr = facts["typestr"].cast<std::string>();
    PYCOLL_CHECK(typestr == type, "cuda: ", name, " has elements of type ", typestr, ", wanted ", type);
    const size_t element = type == "|u1" ? 1 : 4;
    count = 1;
    const auto shape = facts["shape"].cast<py::tuple>();
    for (const auto extent : shape) count *= extent.cast<size_t>();
    if (count > 0 && facts.contains("strides") && !facts["strides"].is_none()) {
      auto step = ptrdiff_t(element);
      const auto strides = facts["strides"].cast<py::tuple>();
      for (size_t axis = shape.size(); axis-- > 0; step *= shape[axis].cast<ptrdiff_t>())
        PYCOLL_CHECK(strides[axis].cast<ptrdiff_t>() == step || shape[axis].cast<size_t>() == 1, "cuda: ", name,
                     " is not contiguous");
    }
    const auto memory = facts["data"].cast<py::tuple>();
    PYCOLL_CHECK(access == Access::read || !memory[1].cast<bool>(), "cuda: ", name, " is read-only");
    const auto address = memory[0].cast<uintptr_t>();
    PYCOLL_CHECK(address % element == 0, "cuda: ", name, " is not aligned to its elements of ", element, " bytes");
    data = reinterpret_cast<std::byte*>(address);
  }

  float* floats() const { return reinterpret_cast<float*>(data); }
};

// Returns the device of these arrays, or the calling thread's if all are empty. Raises InvalidArgument unless they are
// on one device.
inline Device device_of(std::initializer_list<const CudaArray*> arrays) {
  const CudaArray* first = nullptr;
  Device device;
  for (const CudaArray* const array : arrays) {
    if (array->count == 0) continue;
    const Device own = device_runtime().owner(array->data);
    PYCOLL_CHECK(!own.is_host(), "cuda: ", array->name, " is not memory of a device");
    PYCOLL_CHECK(!first || own == device, "cuda: ", array->name, " is on device ", own.cuda, ", ",
                 first ? first->name : "", " on device ", device.cuda);
    if (!first) first = array, device = own;
  }
  return first ? device : device_runtime().owner(nullptr);
}

}  // namespace pycoll::bind

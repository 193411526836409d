// An array of the caller's, borrowed in place: NumPy, torch, CuPy, the buffer protocol, DLPack, and whatever has a
// __cuda_array_interface__. Raises instead of copying.
#pragma once
#include <pybind11/pybind11.h>

#include <optional>

#include "core/buffer.h"
#include "core/device_runtime.h"

namespace pycoll::bind {

namespace py = pybind11;

enum class Access { read, write };
// What is only moved needs no arithmetic: it may have an element type that the core does not know, float8 for example.
enum class Use { computed, moved };

// Whether a tensor of torch is known at a glance to be usable in place: contiguous, in the host's memory, of an element
// type that the core knows, and none of autograd's. Its elements if so. Its storage is not looked at.
std::optional<Buffer> glance_at(py::handle tensor);

class Borrowed {
 public:
  // `operation` names the call in errors. The GIL is held, here and at destruction.
  Borrowed(py::handle array, const char* operation, Access access, Use use = Use::computed);
  // Of a tensor that glance_at() accepts, or would without its gradient, and whose storage has its elements; else none.
  static std::optional<Borrowed> at_a_glance(py::handle tensor);
  ~Borrowed();
  Borrowed(Borrowed&& other) noexcept;
  Borrowed(const Borrowed&) = delete;
  Borrowed& operator=(const Borrowed&) = delete;

  const Buffer& buffer() const { return buffer_; }
  // Of a device's array: what has to be done before it is used; and whether its library uses it on no stream that could
  // be told when a result is there.
  const std::optional<DeviceRuntime::Stream>& stream() const { return stream_; }
  bool host_waits() const { return host_waits_; }
  // Asks the array's library for both again, on the array's device. The answer holds for this thread and this call.
  void ask_stream(const char* operation);
  // The array, if it was borrowed by its __cuda_array_interface__; else null.
  py::handle interface() const { return has_interface_ ? py::handle(keep_) : py::handle(); }
  // What holds the memory of a device's array; of a tensor, its storage.
  const py::object& holder() const { return keep_; }
  operator Buffer() const { return buffer_; }

 private:
  Borrowed() = default;
  bool hold(const Buffer& elements, py::handle tensor);
  bool from_known_ndarray(py::handle array, Access access);
  bool from_buffer(py::handle array, const char* operation, Access access);
  bool from_tensor(py::handle array, const char* operation, Access access, Use use);
  bool from_plain_tensor(py::handle tensor, Access access);
  void from_torch(py::handle tensor, const char* operation, Access access, Use use);
  void from_dlpack(py::handle array, const char* operation, Use use);
  void from_cuda_interface(py::handle array, const char* operation, Access access);
  void from_interface(py::handle array, const char* operation, Access access, Use use);

  Buffer buffer_;
  std::optional<DeviceRuntime::Stream> stream_;
  bool host_waits_ = false, has_interface_ = false;
  Py_buffer view_{};  // held if view_.obj is set
  py::object keep_;   // held otherwise; of a tensor, its storage
};

}  // namespace pycoll::bind

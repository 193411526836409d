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
// What an operation does with an array. One that is only moved may have an element type that the core does not know,
// such as float8.
enum class Use { computed, moved };

// Returns a torch tensor's elements if a quick check shows that they are usable in place: contiguous, in host memory,
// of a known element type, and not requiring a gradient. The storage is not checked.
std::optional<Buffer> glance_at(py::handle tensor);

class Borrowed {
 public:
  // Borrows an array. `operation` names the call in errors. The GIL must be held, here and at destruction.
  Borrowed(py::handle array, const char* operation, Access access, Use use = Use::computed);
  // Borrows a tensor that glance_at() accepts, or would accept without its gradient, if its storage holds its elements.
  // Otherwise it returns nothing.
  static std::optional<Borrowed> at_a_glance(py::handle tensor);
  ~Borrowed();
  Borrowed(Borrowed&& other) noexcept;
  Borrowed(const Borrowed&) = delete;
  Borrowed& operator=(const Borrowed&) = delete;

  const Buffer& buffer() const { return buffer_; }
  // Return the stream whose work must precede the use of a device array, and whether the host must wait for results
  // because the array's library names no stream.
  const std::optional<DeviceRuntime::Stream>& stream() const { return stream_; }
  bool host_waits() const { return host_waits_; }
  // Asks the array's library for both again, on the array's device. The answer holds for this thread and this call.
  void ask_stream(const char* operation);
  // Returns the array if it was borrowed by its __cuda_array_interface__, and null otherwise.
  py::handle interface() const { return has_interface_ ? py::handle(keep_) : py::handle(); }
  // Returns the object that holds a device array's memory, which for a tensor is its storage.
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
  py::object keep_;   // held otherwise; for a tensor, its storage
};

}  // namespace pycoll::bind

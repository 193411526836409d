// Arrays on CUDA devices: which stream their library uses them on.
#pragma once
#include <pybind11/pybind11.h>

#include <memory>
#include <optional>
#include <thread>
#include <vector>

#include "bind/borrow.h"
#include "comm/call.h"

namespace pycoll::bind {

// Imports pycoll._cuda once. If that fails, the DeviceError begins with `wanted`, such as "allreduce: got a Tensor on a
// CUDA device", and names what is missing.
void load_device_runtime(const std::string& wanted);

// Returns torch's current stream on a device.
DeviceRuntime::Stream torch_stream(Device device);
// Returns the stream that is passed to __dlpack__, which the exporting library makes wait for the array.
DeviceRuntime::Stream dlpack_stream(Device device);
// Returns the array's DLPack capsule. Its library makes `stream` wait until the array is ready.
py::object export_on(DeviceRuntime::Stream stream, py::handle array, Device device);
// Returns the stream that an array's __cuda_array_interface__ names on its device. If it names none, the array is ready
// in the order of the default stream.
std::optional<DeviceRuntime::Stream> interface_stream(py::handle array, Device device, const char* operation);

// Adds an array's stream to an operation's ordering. It does nothing for a host array.
void add_to(Ordering& ordering, const Borrowed& array);
// Returns the ordering of an operation on these arrays, or null if all are on the host.
std::shared_ptr<Ordering> ordering_of(const std::vector<Borrowed>& arrays);

// The streams on which the calling thread currently uses some arrays of one device. The current stream of torch or CuPy
// may have changed since the call. The call's own stream is then not made to wait, since a backward pass continues
// there.
class CurrentStreams {
 public:
  // The result of hold_up(). `some` means that an array has no stream. `others` means that all have one, but not all
  // the same as in add().
  enum class StreamMatch { some, others, same };

  void add(const Borrowed& array);
  // Makes the later work of these streams wait for the event. `device` must be the thread's current device.
  StreamMatch hold_up(const DeviceEvent& event, Device device) const;
  // Makes the allocator defer the reuse of freed arrays until the current stream is done. Returns false if it cannot;
  // only torch's can.
  bool defer_reuse() const;
  // Drops all arrays but those of `result`, an array or a list of them.
  void keep_only(py::handle result);

 private:
  struct Interface {
    py::object array;
    DeviceRuntime::Stream stream;
  };

  std::thread::id thread_;
  bool lacks_stream_ = false;
  std::optional<DeviceRuntime::Stream> of_torch_;
  std::vector<py::object> storages_;
  std::vector<Interface> interfaces_;
};

}  // namespace pycoll::bind

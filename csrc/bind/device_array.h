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

// Imports pycoll._cuda, once. wanted: "allreduce: got a Tensor on a CUDA device"; a DeviceError says so and names what
// is missing.
void load_device_runtime(const std::string& wanted);

// torch's current stream of a device.
DeviceRuntime::Stream torch_stream(Device device);
// One that libraries order arrays behind which they give by DLPack.
DeviceRuntime::Stream dlpack_stream(Device device);
// The array's DLPack capsule. Its library makes `stream` wait until the array is ready.
py::object export_on(DeviceRuntime::Stream stream, py::handle array, Device device);
// The stream that an array's __cuda_array_interface__ names on its device. If it names none, the array is ready in the
// order of the default stream.
std::optional<DeviceRuntime::Stream> interface_stream(py::handle array, Device device, const char* operation);

// The operation has another array; nothing changes for one of the host.
void add_to(Ordering& ordering, const Borrowed& array);
// Null where the arrays are the host's.
std::shared_ptr<Ordering> ordering_of(const std::vector<Borrowed>& arrays);

// The streams on which the calling thread uses some arrays of one device now. The current stream of torch or CuPy may
// be another one than at an earlier call, and that of the call is not held up: a backward pass goes on there.
class CurrentStreams {
 public:
  // some: an array has no stream. others: all have one, but not all the one that they had in add().
  enum class Held { some, others, same };

  void add(const Borrowed& array);
  // What they are given from now on runs behind the event. The device is the thread's.
  Held hold_up(const DeviceEvent& event, Device device) const;
  // Has the allocator keep freed arrays from reuse until the current stream is done. False if it cannot: only torch's
  // can.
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

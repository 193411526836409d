// Arrays on CUDA devices: which stream their library uses them on.
#pragma once
#include <pybind11/pybind11.h>

#include <memory>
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

// The operation has another array; nothing changes for one of the host.
void add_to(Ordering& ordering, const Borrowed& array);
// Null where the arrays are the host's.
std::shared_ptr<Ordering> ordering_of(const std::vector<Borrowed>& arrays);

// The streams on which the calling thread uses some arrays of one device now. The current stream of torch or CuPy may
// be another one than at an earlier call, and that of the call is not held up: a backward pass goes on there.
class CurrentStreams {
 public:
  void add(const Borrowed& array);
  // What they are given from now on runs behind the event. False if some array has no stream. The device is the
  // thread's.
  bool hold_up(const DeviceEvent& event, Device device) const;

 private:
  bool of_torch_ = false, lacks_stream_ = false;
  std::vector<py::object> interfaces_;
};

}  // namespace pycoll::bind

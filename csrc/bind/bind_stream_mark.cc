// Orders the work that one thread does on some arrays behind that of another thread, whose streams may be other ones.
#include <pybind11/stl.h>

#include <list>

#include "bind/bind.h"
#include "bind/device_array.h"

namespace pycoll::bind {
namespace {

class StreamMark {
 public:
  // Records an event on each array's stream. Arrays on another device than the first are skipped, since an operation
  // refuses them.
  explicit StreamMark(const std::vector<py::object>& arrays) {
    Ordering ordering;
    for (const py::object& each : arrays) {
      const Borrowed array(each, "continue", Access::read, Use::moved);
      if (device_.is_host()) device_ = array.buffer().device;
      if (array.buffer().device != device_) continue;
      add_to(ordering, array);
      streams_.add(array);
    }
    const OnDevice on(device_);
    for (const auto stream : ordering.streams) events_.emplace_back().record(stream);
  }

  void hold_up() const {
    const OnDevice on(device_);
    for (const DeviceEvent& event : events_) streams_.hold_up(event, device_);
  }

 private:
  Device device_;
  CurrentStreams streams_;
  std::list<DeviceEvent> events_;
};

}  // namespace

void bind_stream_mark(py::module_& m) {
  py::class_<StreamMark>(
      m, "StreamMark",
      "CUDA events that mark the work enqueued so far on the calling thread's streams of these arrays.")
      .def(py::init<const std::vector<py::object>&>(), py::arg("arrays"))
      .def("hold_up", &StreamMark::hold_up,
           "Makes the calling thread's streams of the arrays wait for the marked work.");
}

}  // namespace pycoll::bind

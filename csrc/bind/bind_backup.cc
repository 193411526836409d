// A backup copy of an array whose own library cannot be asked for one.
#include <cstring>

#include "bind/bind.h"
#include "bind/device_array.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// A saved copy of an array, which one thread creates, restores and drops. A device array is copied in the order of its
// stream.
class Backup {
 public:
  Backup(const py::object& array, double timeout)
      : array_(array, "continue", Access::write), elements_(array_.buffer()), timeout_(timeout) {
    if (!elements_.count) return;
    const Device device = elements_.device;
    if (device.is_host()) {
      copy_.reset(new std::byte[elements_.bytes()], std::default_delete<std::byte[]>());
    } else {
      const OnDevice on(device);
      stream_ = *array_.stream();
      copy_.reset(device_runtime().allocate(elements_.bytes(), stream_), [device, stream = stream_](std::byte* memory) {
        try {
          const OnDevice again(device);
          device_runtime().release(memory, stream);
        } catch (const DeviceError&) {  // A device that has failed frees nothing.
        }
      });
    }
    copy(copy_.get(), elements_.data);
  }

  void restore() const {
    if (copy_) copy(elements_.data, copy_.get());
  }

 private:
  void copy(std::byte* to, const std::byte* from) const {
    const py::gil_scoped_release unlocked;
    if (elements_.device.is_host()) return void(std::memcpy(to, from, elements_.bytes()));
    const OnDevice on(elements_.device);
    device_runtime().copy(to, from, elements_.bytes(), stream_);
    if (!array_.host_waits()) return;
    DeviceEvent end;
    end.record(stream_);
    end.wait(Deadline::after(timeout_), "continue");
  }

  const Borrowed array_;
  const Buffer elements_;
  const double timeout_;
  DeviceRuntime::Stream stream_ = nullptr;
  std::shared_ptr<std::byte> copy_;
};

}  // namespace

void bind_backup(py::module_& m) {
  py::class_<Backup>(m, "Backup", "A saved copy of an operation's array, kept on the same device as the array.")
      .def(py::init<const py::object&, double>(), py::arg("array"), py::arg("timeout"))
      .def("restore", &Backup::restore, "Copies the saved contents back into the array.");
}

}  // namespace pycoll::bind

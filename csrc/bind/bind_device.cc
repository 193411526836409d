#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/device_array.h"
#include "device/peer_memory.h"
#include "device/peer_trial.h"
#include "device/trial.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

// Calls `f` without the GIL. CUDA waits for a device before it frees memory, and a stream may call a function that
// needs the GIL.
template <typename F>
void unlocked(F&& f) {
  if (!PyGILState_Check()) return f();
  const py::gil_scoped_release released;
  f();
}

std::shared_ptr<PeerMemory> allocate(int device, size_t bytes, bool file) {
  load_device_runtime("empty: asked for memory of a CUDA device");
  const auto way = file ? PeerMemory::SharingMethod::file : PeerMemory::SharingMethod::handle;
  const py::gil_scoped_release released;
  return {new PeerMemory(Device{int16_t(device)}, bytes, way),
          [](PeerMemory* last) { unlocked([last] { delete last; }); }};
}

}  // namespace

void bind_device(py::module_& m) {
  m.def(
      "current_device",
      [] {
        load_device_runtime("empty: asked for memory of a CUDA device");
        return int(device_runtime().owner(nullptr).cuda);
      },
      "Returns the index of the calling thread's CUDA device. Raises DeviceError if there is none.");

  m.def(
      "interface_stream",
      [](const py::object& array, uintptr_t address, const std::string& operation) {
        const Device device = device_runtime().owner(reinterpret_cast<std::byte*>(address));
        const auto stream = interface_stream(array, device, operation.c_str());
        return stream ? std::optional(reinterpret_cast<uintptr_t>(*stream)) : std::nullopt;
      },
      py::arg("array"), py::arg("address"), py::arg("operation"),
      "Returns the stream that the array's CUDA array interface names, on the device that owns `address`, or None if "
      "the array follows the default stream.");

  py::class_<PeerMemory, std::shared_ptr<PeerMemory>>(
      m, "PeerMemory", "One rank's part of device memory that all ranks of a node can access.")
      .def(py::init(&allocate), py::arg("device"), py::arg("bytes"), py::arg("file") = false)
      .def_property_readonly("address", [](const PeerMemory& self) { return reinterpret_cast<uintptr_t>(self.own()); })
      .def("offer", [](PeerMemory& self) { return py::bytes(self.offer()); })
      .def("open", &PeerMemory::open, py::arg("offers"), py::call_guard<py::gil_scoped_release>())
      .def("close", &PeerMemory::close, py::call_guard<py::gil_scoped_release>())
      .def("release", &PeerMemory::release, py::call_guard<py::gil_scoped_release>())
      .def("withdraw", &PeerMemory::withdraw);

  m.def("allows_direct", &allows_direct, "Returns False if PYCOLL_CUDA_DIRECT forces staging through host memory.");
  py::class_<PeerTrial>(
      m, "PeerTrial",
      "A test of whether kernels can access the memory that peers have shared: prepare, transfer, verify.")
      .def(py::init([](const PeerMemory& memory, std::vector<int> names, int rank, double seconds) {
             return PeerTrial(memory, std::move(names), rank, Deadline::after(seconds));
           }),
           py::arg("memory"), py::arg("names"), py::arg("rank"), py::arg("seconds"), py::keep_alive<1, 2>())
      .def_static("bytes_for", &PeerTrial::bytes_for, py::arg("ranks"))
      .def("prepare", &PeerTrial::prepare, py::call_guard<py::gil_scoped_release>())
      .def("transfer", &PeerTrial::transfer, py::call_guard<py::gil_scoped_release>())
      .def("verify", &PeerTrial::verify, py::call_guard<py::gil_scoped_release>());
}

}  // namespace pycoll::bind

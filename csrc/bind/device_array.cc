#include "bind/device_array.h"

#include <pybind11/stl.h>

#include <map>
#include <set>

#include "bind/array_facts.h"
#include "bind/dlpack.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// CUDA's names of its two default streams.
const auto kDefaultStream = reinterpret_cast<DeviceRuntime::Stream>(1);
const auto kThreadStream = reinterpret_cast<DeviceRuntime::Stream>(2);

// Returns the stream in an array's __cuda_array_interface__. CuPy names the current stream of the current device.
std::optional<DeviceRuntime::Stream> named_stream(py::handle array, const char* operation) {
  const auto facts = array.attr("__cuda_array_interface__").cast<py::dict>();
  if (!facts.contains("stream") || facts["stream"].is_none()) return {};
  const auto stream = facts["stream"].cast<uintptr_t>();
  PYCOLL_CHECK(stream != 0, operation, ": got a ", type_of(array),
               " whose __cuda_array_interface__ names stream 0, which says nothing: 1 is the default stream, 2 the "
               "thread's own");
  return reinterpret_cast<DeviceRuntime::Stream>(stream);
}

// Returns the device of an empty array, which has no address to look up.
Device device_of_empty(py::handle array) {
  if (py::hasattr(array, "__dlpack_device__")) {
    const auto [place, number] = array.attr("__dlpack_device__")().cast<std::pair<int, int16_t>>();
    if (place == DLTensor::kCuda) return {number};
  }
  return device_runtime().owner(nullptr);
}

}  // namespace

void load_device_runtime(const std::string& wanted) {
  if (has_device_runtime()) return;
  try {
    py::module_::import("pycoll._cuda");
  } catch (py::error_already_set& error) {
    if (!error.matches(PyExc_ImportError)) throw;
    throw DeviceError(concat(wanted, ", but pycoll has no CUDA kernels here (", std::string(py::str(error.value())),
                             "); `pycoll doctor` says how to build them"));
  }
}

DeviceRuntime::Stream torch_stream(Device device) {
  // This returns torch.cuda.current_stream(device).cuda_stream without creating a stream object.
  static const py::handle current =
      py::object(py::module_::import("torch").attr("_C").attr("_cuda_getCurrentRawStream")).release();
  return reinterpret_cast<DeviceRuntime::Stream>(current(int(device.cuda)).cast<uintptr_t>());
}

DeviceRuntime::Stream dlpack_stream(Device device) {
  static auto& streams = *new std::map<int, DeviceRuntime::Stream>;  // guarded by the GIL
  const auto found = streams.find(device.cuda);
  if (found != streams.end()) return found->second;
  const OnDevice on(device);
  return streams[device.cuda] = device_runtime().create_stream();
}

py::object export_on(DeviceRuntime::Stream stream, py::handle array, Device device) {
  const OnDevice on(device);
  return array.attr("__dlpack__")(py::arg("stream") = reinterpret_cast<uintptr_t>(stream));
}

// Numba's arrays of the default stream name none. JAX's never do, but DLPack orders them.
std::optional<DeviceRuntime::Stream> interface_stream(py::handle array, Device device, const char* operation) {
  const OnDevice on(device);
  const auto stream = named_stream(array, operation);
  try {
    if (!stream && py::hasattr(array, "__dlpack__")) export_on(kDefaultStream, array, device);
  } catch (py::error_already_set& error) {  // DLPack cannot describe every array that the interface can.
    if (!error.matches(PyExc_Exception)) throw;
  }
  return stream;
}

void Borrowed::ask_stream(const char* operation) {
  if (has_interface_) {
    const auto named = interface_stream(keep_, buffer_.device, operation);
    stream_ = named.value_or(kDefaultStream);
    host_waits_ = !named;
  } else if (host_waits_) {
    export_on(*stream_, keep_.cast<py::tuple>()[1], buffer_.device);
  } else {
    stream_ = torch_stream(buffer_.device);
  }
}

void Borrowed::from_cuda_interface(py::handle array, const char* operation, Access access) {
  load_device_runtime(concat(operation, ": got a ", type_of(array), " on a CUDA device"));
  const auto facts = array.attr("__cuda_array_interface__").cast<py::dict>();
  const auto typestr = facts["typestr"].cast<std::string>();
  auto dtype = from_typestr(typestr);
  if (!dtype && py::hasattr(array, "dtype")) dtype = from_name(py::str(array.attr("dtype")));  // bfloat16
  if (!dtype) refuse_dtype(operation, array, typestr);
  const auto shape = facts["shape"].cast<std::vector<size_t>>();
  size_t count = 1;
  for (const size_t extent : shape) count *= extent;
  if (count && facts.contains("strides") && !facts["strides"].is_none()) {
    const auto strides = facts["strides"].cast<std::vector<int64_t>>();
    auto step = int64_t(size_of(*dtype));
    for (size_t axis = shape.size(); axis-- > 0; step *= int64_t(shape[axis]))
      want_contiguous(shape[axis] == 1 || strides[axis] == step, operation, array);
  }
  const auto [address, read_only] = facts["data"].cast<std::pair<uintptr_t, bool>>();
  PYCOLL_CHECK(access == Access::read || !read_only, operation, ": got a read-only ", type_of(array),
               ", wanted memory that the result can be written to");
  const size_t component = size_of(*dtype) / (is_complex(*dtype) ? 2 : 1);
  PYCOLL_CHECK(address % component == 0, operation, ": got a ", type_of(array), " whose memory is not aligned to ",
               component, " bytes");
  auto* const data = reinterpret_cast<std::byte*>(address);
  const Device device = count ? device_runtime().owner(data) : device_of_empty(array);
  PYCOLL_CHECK(!device.is_host(), operation, ": got a ", type_of(array),
               " with a __cuda_array_interface__, whose memory no CUDA device has");
  buffer_ = {data, count, *dtype, device};
  has_interface_ = true;
  keep_ = py::reinterpret_borrow<py::object>(array);
  ask_stream(operation);
}

void add_to(Ordering& ordering, const Borrowed& array) {
  if (array.buffer().device.is_host()) return;
  ordering.host_waits |= array.host_waits();
  const auto stream = array.stream();
  if (stream && std::find(ordering.streams.begin(), ordering.streams.end(), *stream) == ordering.streams.end())
    ordering.streams.push_back(*stream);
}

std::shared_ptr<Ordering> ordering_of(const std::vector<Borrowed>& arrays) {
  if (std::all_of(arrays.begin(), arrays.end(), [](const Borrowed& x) { return x.buffer().device.is_host(); }))
    return nullptr;
  const auto ordering = std::make_shared<Ordering>();
  for (const Borrowed& array : arrays) {
    const size_t known = ordering->streams.size();
    add_to(*ordering, array);
    if (ordering->streams.size() == known) continue;
    const OnDevice on(array.buffer().device);  // The default stream is that of the calling thread's device.
    ordering->captured |= device_runtime().captured(ordering->streams.back());
  }
  return ordering;
}

void CurrentStreams::add(const Borrowed& array) {
  if (array.buffer().device.is_host()) return;
  thread_ = std::this_thread::get_id();
  if (array.host_waits()) {
    lacks_stream_ = true;
  } else if (array.interface()) {
    interfaces_.push_back({array.holder(), *array.stream()});
  } else {
    of_torch_ = array.stream();
    storages_.push_back(array.holder());
  }
}

CurrentStreams::StreamMatch CurrentStreams::hold_up(const DeviceEvent& event, Device device) const {
  bool all = !lacks_stream_, same = true;
  std::set<DeviceRuntime::Stream> streams;
  const auto note = [&](DeviceRuntime::Stream now, DeviceRuntime::Stream before) {
    streams.insert(now);
    same &= now == before && (now != kThreadStream || thread_ == std::this_thread::get_id());
  };
  // The list is copied, since another thread may call keep_only() while Python code runs.
  for (const auto& [array, before] : std::vector(interfaces_)) {
    const auto stream = named_stream(array, "wait");
    if (stream) note(*stream, before);
    all &= stream.has_value();
  }
  if (of_torch_) note(torch_stream(device), *of_torch_);
  for (const auto stream : streams) event.hold_up(stream);
  return !all ? StreamMatch::some : same ? StreamMatch::same : StreamMatch::others;
}

bool CurrentStreams::defer_reuse() const {
  if (!interfaces_.empty()) return false;
  const py::object storages = py::cast(storages_);
  return py::module_::import("pycoll.base.device_arrays").attr("record_stream")(storages).cast<bool>();
}

// Without any array to ask for its stream, a later hold_up() leaves the wait to the host.
void CurrentStreams::keep_only(py::handle result) {
  std::set<PyObject*> kept{result.ptr()};
  if (PyList_Check(result.ptr()) || PyTuple_Check(result.ptr()))
    for (const py::handle array : result) kept.insert(array.ptr());
  // The old references are released last, because their destructors may run Python code.
  const auto storages = std::exchange(storages_, {});
  const auto interfaces = std::exchange(interfaces_, {});
  for (const Interface& each : interfaces)
    if (kept.contains(each.array.ptr())) interfaces_.push_back(each);
  lacks_stream_ |= interfaces_.empty() && !interfaces.empty();
}

}  // namespace pycoll::bind

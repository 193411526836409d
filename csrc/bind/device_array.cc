#include "bind/device_array.h"

#include <map>
#include <set>

#include "bind/array_facts.h"
#include "core/error.h"

namespace pycoll::bind {
namespace {

// In an array's __cuda_array_interface__. 1 and 2 are CUDA's names of its two default streams.
std::optional<DeviceRuntime::Stream> named_stream(const py::dict& facts, py::handle array, const char* operation) {
  if (!facts.contains("stream") || facts["stream"].is_none()) return {};
  const auto stream = facts["stream"].cast<uintptr_t>();
  PYCOLL_CHECK(stream != 0, operation, ": got a ", type_of(array),
               " whose __cuda_array_interface__ names stream 0, which says nothing: 1 is the default stream, 2 the "
               "thread's own");
  return reinterpret_cast<DeviceRuntime::Stream>(stream);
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
  // What torch.cuda.current_stream(device).cuda_stream is, without making an object of it.
  static const py::handle current =
      py::object(py::module_::import("torch").attr("_C").attr("_cuda_getCurrentRawStream")).release();
  return reinterpret_cast<DeviceRuntime::Stream>(current(int(device.cuda)).cast<uintptr_t>());
}

DeviceRuntime::Stream dlpack_stream(Device device) {
  static auto& streams = *new std::map<int, DeviceRuntime::Stream>;  // with the GIL
  const auto found = streams.find(device.cuda);
  if (found != streams.end()) return found->second;
  const OnDevice on(device);
  return streams[device.cuda] = device_runtime().create_stream();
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
  const Device device = device_runtime().owner(count ? data : nullptr);
  PYCOLL_CHECK(!device.is_host(), operation, ": got a ", type_of(array),
               " with a __cuda_array_interface__, whose memory no CUDA device has");
  buffer_ = {data, count, *dtype, device};
  stream_ = named_stream(facts, array, operation);
  host_waits_ = !stream_;
  has_interface_ = true;
  keep_ = py::reinterpret_borrow<py::object>(array);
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
  for (const Borrowed& array : arrays) add_to(*ordering, array);
  for (const auto stream : ordering->streams) ordering->captured |= device_runtime().captured(stream);
  return ordering;
}

void CurrentStreams::add(const Borrowed& array) {
  if (array.buffer().device.is_host()) return;
  if (array.host_waits())
    lacks_stream_ = true;
  else if (array.interface())
    interfaces_.push_back(py::reinterpret_borrow<py::object>(array.interface()));
  else
    of_torch_ = true;
}

bool CurrentStreams::hold_up(const DeviceEvent& event, Device device) const {
  bool all = !lacks_stream_;
  std::set<DeviceRuntime::Stream> streams;
  if (of_torch_) streams.insert(torch_stream(device));
  for (const py::object& array : interfaces_) {  // CuPy names its current stream there.
    const auto stream = named_stream(array.attr("__cuda_array_interface__").cast<py::dict>(), array, "wait");
    if (stream) streams.insert(*stream);
    all &= stream.has_value();
  }
  for (const auto stream : streams) event.hold_up(stream);
  return all;
}

}  // namespace pycoll::bind

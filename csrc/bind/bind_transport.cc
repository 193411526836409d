#include <pybind11/stl.h>

#include <atomic>

#include "bind/bind.h"
#include "core/fork.h"
#include "kernels/lossless.h"
#include "transport/cgroup.h"
#include "transport/compressor.h"
#include "transport/shm/segment.h"
#include "transport/shm/shm.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

Member member(int world_rank, std::string host, int pid, uint64_t started, int weight, uint32_t program) {
  return {world_rank, std::move(host), {pid, started, program}, weight};
}

// One rank's part of a segment, which lives as long as any array refers to it. It then sets the segment's byte `mark`,
// which tells the peers.
class Part {
 public:
  Part(std::shared_ptr<Segment> segment, size_t offset, size_t bytes, size_t mark)
      : segment_(std::move(segment)), offset_(offset), bytes_(bytes), mark_(mark) {
    PYCOLL_CHECK(offset + bytes <= segment_->bytes() && mark < segment_->bytes(), "segment: bytes ", offset, " to ",
                 offset + bytes, " with mark ", mark, " are not in its ", segment_->bytes());
  }
  Part(const Part&) = delete;
  Part& operator=(const Part&) = delete;
  ~Part() {
    if (birth_.in_fork()) return;
    std::atomic_ref(*reinterpret_cast<uint8_t*>(segment_->data() + mark_)).store(1, std::memory_order_release);
  }

  py::buffer_info buffer() const {
    return {segment_->data() + offset_, 1, py::format_descriptor<uint8_t>::format(), py::ssize_t(bytes_)};
  }

 private:
  const ForkDetector birth_;
  std::shared_ptr<Segment> segment_;
  size_t offset_, bytes_, mark_;
};

bool all_marked(const Segment& segment, size_t first, size_t count) {
  PYCOLL_CHECK(first + count <= segment.bytes(), "segment: marks ", first, " to ", first + count, " are not in its ",
               segment.bytes());
  for (size_t i = first; i < first + count; ++i)
    if (!std::atomic_ref(*reinterpret_cast<uint8_t*>(segment.data() + i)).load(std::memory_order_acquire)) return false;
  return true;
}

Bytes contiguous_bytes(const py::buffer_info& info) {
  PYCOLL_CHECK(PyBuffer_IsContiguous(info.view(), 'C'), "got a strided buffer, wanted a contiguous one");
  return {static_cast<std::byte*>(info.ptr), size_t(info.size * info.itemsize)};
}

py::bytes compress_buffer(Compressor& self, const py::buffer& data) {
  const ConstBytes compressed = self.compress(contiguous_bytes(data.request()));
  return {reinterpret_cast<const char*>(compressed.data()), compressed.size()};
}

bool decompress_buffer(const py::buffer& data, const py::buffer& out) {
  return kernels::lossless::decompress(contiguous_bytes(data.request()), contiguous_bytes(out.request(true)));
}

// Sends or receives a message for the probe of init(), before a communicator has the transport. Nothing counts or
// traces these messages.
void transfer(Transport& self, int peer, const py::buffer& data, bool sends, double seconds) {
  const py::buffer_info info = data.request(true);
  const Bytes bytes = contiguous_bytes(info);
  const py::gil_scoped_release unlocked;
  try {
    self.wait(
        sends ? self.post_send(peer, bytes, Traffic::collective) : self.post_recv(peer, bytes, Traffic::collective),
        Deadline::after(seconds));
  } catch (...) {
    self.abandon();
    throw;
  }
}

}  // namespace

void bind_transport(py::module_& m) {
  py::class_<Segment, std::shared_ptr<Segment>>(m, "Segment", "Memory shared by the ranks of a node.")
      .def_static("create", &Segment::create, py::arg("bytes"))
      .def_static("open", &Segment::open, py::arg("pid"), py::arg("fd"), py::arg("bytes"))
      .def_static("local", &Segment::local, py::arg("bytes"))
      .def("close_fd", &Segment::close_fd)
      .def_static("access_key", &Segment::access_key)
      .def("detach", &Segment::detach, py::arg("offset"), py::arg("bytes"))
      .def("all_marked", &all_marked, py::arg("first"), py::arg("count"))
      .def_property_readonly("fd", &Segment::fd)
      .def_property_readonly("bytes", &Segment::bytes);

  py::class_<Part>(m, "Part", py::buffer_protocol(), "One rank's part of a segment. Arrays that view it keep it alive.")
      .def(py::init<std::shared_ptr<Segment>, size_t, size_t, size_t>(), py::arg("segment"), py::arg("offset"),
           py::arg("bytes"), py::arg("mark"))
      .def_buffer(&Part::buffer);

  py::class_<Member>(
      m, "Member",
      "A rank's identity: its world rank, its host and its process (pid 0 means a thread of this process).")
      .def(py::init(&member), py::arg("world_rank"), py::arg("host"), py::arg("pid") = 0, py::arg("started") = 0,
           py::arg("weight") = 1, py::arg("program") = 0);

  m.def("cgroup_directories", &cgroup_directories, py::arg("controller"));
  m.def("process_id", [] {
    const ProcessId self = own_process();
    return py::make_tuple(self.pid, self.started, self.program);
  });

  py::class_<Compressor, std::shared_ptr<Compressor>>(m, "Compressor", "Lossless compression of what a group sends.")
      .def(
          "set_mode",
          [](Compressor& self, const std::string& name) {
            using enum Compressor::Mode;
            self.set_mode(name == "on" ? always : name == "auto" ? automatic : off);
          },
          py::arg("name"))
      .def(py::init<>())
      .def("compress", &compress_buffer, py::arg("data"),
           "Returns the compressed data, or empty bytes if they do not shrink.")
      .def_static("decompress", &decompress_buffer, py::arg("data"), py::arg("out"),
                  "Decompresses into `out`. Returns False if the data are damaged.")
      .def_property_readonly("saved_bytes", &Compressor::saved_bytes);

  py::class_<Transport, std::shared_ptr<Transport>>(m, "Transport")
      .def_property_readonly("rank", &Transport::rank)
      .def_property_readonly("size", &Transport::size)
      .def_property_readonly("compression", &Transport::compression)
      .def_property_readonly("name", &Transport::name)
      .def("transfer", &transfer, py::arg("peer"), py::arg("data"), py::arg("sends"), py::arg("seconds"));

  py::class_<ShmTransport, Transport, std::shared_ptr<ShmTransport>>(m, "ShmTransport",
                                                                     "A transport between ranks that share memory.")
      .def(py::init<std::shared_ptr<Segment>, int, std::vector<Member>, int>(), py::arg("segment"), py::arg("rank"),
           py::arg("members"), py::arg("cores"))
      .def_static("segment_bytes", &ShmTransport::segment_bytes, py::arg("size"), py::arg("has_other_nodes") = false,
                  py::arg("overflow") = 0)
      .def("set_throttled", &ShmTransport::set_throttled)
      .def("leave", [](ShmTransport& self) { self.peers().leave(); });
}

}  // namespace pycoll::bind

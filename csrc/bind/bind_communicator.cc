#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/parse.h"
#include "bind/queued_arrays.h"
#include "bind/short_call.h"
#include "comm/communicator.h"
#include "device/peer_memory.h"
#include "kernels/simd.h"
#include "transport/shm/segment.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

py::dict stats(const Communicator& self) {
  const Communicator::Stats s = self.stats();
  py::dict result;
  result["operations"] = s.operations;
  result["wire_bytes"] = s.wire_bytes;
  result["saved_bytes"] = s.saved_bytes;
  result["failures"] = s.failures;
  return result;
}

// One rule of the tuned table's file: (collective, shares memory, ranks, bytes, algorithm, on devices).
using RuleTuple = std::tuple<std::string, bool, int, size_t, std::string, bool>;

std::shared_ptr<Communicator> make(std::shared_ptr<Transport> node, std::shared_ptr<Transport> world, double timeout,
                                   const py::object& algo, std::vector<int> node_of,
                                   const std::vector<RuleTuple>& rules, size_t events,
                                   std::pair<uint64_t, uint64_t> buffers) {
  kernels::simd();  // An invalid PYCOLL_SIMD thus raises here, and not in a collective.
  std::vector<algo::Rule> table;
  for (const auto& [kind, shared, ranks, bytes, name, on_device] : rules)
    table.push_back({parse_kind(kind), shared ? algo::Medium::shared : algo::Medium::messages, ranks, bytes,
                     algo::parse_algo(name), on_device});
  Options options{timeout, parse_algo(algo), algo::Table(std::move(table)), std::move(node_of), events};
  options.buffers = {buffers.first, buffers.second};
  // The communicator is destroyed without the GIL, which its engine may need to release arrays before it ends.
  return {new Communicator(std::move(node), std::move(world), std::move(options)), [](Communicator* last) {
            if (last->in_fork()) return;  // A fork has no threads to join.
            if (!PyGILState_Check()) return delete last;
            const py::gil_scoped_release unlocked;
            delete last;
          }};
}

void set_patience(Communicator& self, double stopped, double silent, bool needs_quorum) {
  self.set_patience({stopped, silent, needs_quorum});
}

void set_order(Communicator& self, std::vector<int> site_of, bool is_invariant, bool rounds_once, double speedup,
               bool is_crowded, double rate, double round_trip, bool is_lower_bound) {
  self.set_order(
      {std::move(site_of), is_invariant, rounds_once, speedup, is_crowded, {rate, round_trip, is_lower_bound}});
}

void await_devices(Communicator& self) {
  if (!self.has_used_devices()) return;
  const py::gil_scoped_release unlocked;
  self.await_devices();
}

void add_region(Communicator& self, uint32_t id, const std::shared_ptr<Segment>& segment, size_t stride) {
  Region region = Region::of({segment, segment->data()}, stride, self.node_size());
  region.detach = [segment](Bytes pages) { segment->detach(size_t(pages.data() - segment->data()), pages.size()); };
  self.add_region(id, std::move(region), {});
}

void await_users(const Communicator& self, uintptr_t begin, uintptr_t end, bool is_written, uintptr_t stream) {
  QueuedArrays::await(self, {begin, end, is_written}, reinterpret_cast<DeviceRuntime::Stream>(stream));
}

void add_peer_memory(Communicator& self, uint32_t id, const std::shared_ptr<PeerMemory>& memory) {
  self.add_region(id, {memory, memory->parts(), memory->bytes()}, memory->device());
}

}  // namespace

void bind_communicator(py::module_& m) {
  py::class_<Communicator, std::shared_ptr<Communicator>> communicator(m, "Communicator");
  communicator
      .def(py::init(&make), py::arg("node"), py::arg("world"), py::arg("timeout"), py::arg("algo"), py::arg("node_of"),
           py::arg("rules"), py::arg("events"), py::arg("buffers"))
      .def_property_readonly("rank", &Communicator::rank, "This process's number in the group, 0 to size - 1.")
      .def_property_readonly("size", &Communicator::size, "Number of ranks.")
      .def_property_readonly("node_rank", &Communicator::node_rank,
                             "This process's number among the ranks of its node.")
      .def_property_readonly("node_size", &Communicator::node_size, "Number of ranks on this node.")
      .def_property_readonly("transport", &Communicator::transport, "\"shm\", \"mpi\", \"tcp\" or \"alone\".")
      .def_property("timeout", &Communicator::timeout, &Communicator::set_timeout,
                    "Deadline of an operation, in seconds.")
      .def("_set_order", &set_order, py::arg("site_of"), py::arg("is_invariant"), py::arg("rounds_once") = false,
           py::arg("site_speedup") = HUGE_VAL, py::arg("is_crowded") = false, py::arg("rate") = LinkSpeed().rate,
           py::arg("round_trip") = 0.0, py::arg("is_lower_bound") = true)
      .def("_warm_up", &Communicator::warm_up, py::call_guard<py::gil_scoped_release>())
      .def("_await_idle", &Communicator::await_idle, py::arg("seconds"), py::call_guard<py::gil_scoped_release>())
      .def("_await_users", &await_users, py::arg("begin"), py::arg("end"), py::arg("is_written"), py::arg("stream"))
      .def("_close", &Communicator::close, py::call_guard<py::gil_scoped_release>())
      .def("_await_devices", &await_devices)
      .def("_hand_over", &Communicator::hand_over, py::call_guard<py::gil_scoped_release>())
      .def("_abort", &Communicator::abort, py::arg("why"), py::call_guard<py::gil_scoped_release>())
      .def("_set_patience", &set_patience, py::arg("stopped"), py::arg("silent"), py::arg("needs_quorum"))
      .def("_move_as_bytes", &Communicator::move_as_bytes)
      .def("_is_silent", &Communicator::is_silent, py::arg("rank"), py::call_guard<py::gil_scoped_release>())
      .def("_is_gone", &Communicator::is_gone, py::arg("rank"), py::call_guard<py::gil_scoped_release>())
      .def_property_readonly("_trace", &Communicator::trace)
      .def("_refuse", &Communicator::refuse, py::arg("sentence"), py::call_guard<py::gil_scoped_release>())
      .def_property_readonly("failed", &Communicator::failed,
                             "True after a failure from which the group cannot continue.")
      .def_property_readonly("closed", &Communicator::closed, "True once this rank has left the group.")
      .def("world_rank", &Communicator::world_rank, py::arg("rank"),
           "Returns the number that `rank` of this group has in the original group, before any split. Error messages "
           "use that number.")
      .def("_add_region", &add_region, py::arg("id"), py::arg("segment"), py::arg("stride"))
      .def("_add_peer_memory", &add_peer_memory, py::arg("id"), py::arg("memory"))
      .def("_release_region", &Communicator::release_region, py::arg("id"), py::call_guard<py::gil_scoped_release>())
      .def("stats", &stats,
           "Returns counters since the start: operations, wire_bytes (sent, or read by peers in this rank's memory), "
           "saved_bytes (how many of those lossless compression saved), failures.");
  bind_call(communicator);
  bind_short_call(m);
}

}  // namespace pycoll::bind

#include <pybind11/stl.h>

#include "bind/bind.h"
#include "bind/parse.h"
#include "predict/timing.h"
#include "transport/tcp/data/tcp.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

DType dtype_named(const std::string& name) {
  for (const DType dtype : {DType::f32, DType::bf16, DType::u8})
    if (name_of(dtype) == name) return dtype;
  throw InvalidArgument(concat("record: dtype is \"", name, "\", wanted f32, bf16 or u8"));
}

predict::Schedule record_schedule(const std::string& kind, size_t count, const std::string& dtype, py::handle algo,
                                  std::shared_ptr<codec::Codec> codec, int nodes, int per_node, double round_trip,
                                  int rank, int per_host, std::tuple<double, double, bool> speed,
                                  std::vector<int> sites) {
  const auto link = LinkSpeed{std::get<0>(speed), std::get<1>(speed), std::get<2>(speed)};
  const predict::Collective collective{parse_kind(kind), count, dtype_named(dtype), parse_algo(algo), std::move(codec)};
  const py::gil_scoped_release unlocked;
  const predict::Job job{nodes, per_node, round_trip, TcpTransport::pipeline_for(round_trip), per_host, link, sites};
  return predict::record(job, collective, rank);
}

py::tuple schedule_timing(const predict::Schedule& self, double latency, double bandwidth, double spread, double inside,
                          std::array<double, kTasks> tasks) {
  const predict::Timing timing = predict::timing_of(self, {latency, bandwidth, spread, inside, tasks});
  return py::make_tuple(timing.seconds, timing.kernels, timing.bytes);
}

py::tuple replay_schedules(const std::vector<const predict::Schedule*>& schedules, double latency, double bandwidth,
                           double spread, double inside, std::array<double, kTasks> tasks) {
  const predict::Timing timing = predict::replay(schedules, {latency, bandwidth, spread, inside, tasks});
  return py::make_tuple(timing.seconds, timing.kernels, timing.bytes);
}

py::list schedule_events(const predict::Schedule& self) {
  constexpr const char* kNames[] = {"send", "recv", "wait", "barrier", "access", "task"};
  py::list events;
  for (const Event& event : self.events)
    events.append(py::make_tuple(kNames[size_t(event.kind)], event.peer, event.bytes, event.ticket));
  return events;
}

}  // namespace

void bind_predict(py::module_& m) {
  py::class_<predict::Schedule>(m, "Schedule", "The recorded steps that one rank would take in a collective over TCP.")
      .def(py::init(&record_schedule), py::arg("kind"), py::arg("count"), py::arg("dtype"), py::arg("algo"),
           py::arg("codec"), py::arg("nodes"), py::arg("per_node"), py::arg("round_trip"), py::arg("rank"),
           py::arg("per_host"), py::arg("link"), py::arg("sites") = std::vector<int>())
      .def_property_readonly("algo", [](const predict::Schedule& self) { return std::string(name_of(self.algo)); })
      .def("__len__", [](const predict::Schedule& self) { return self.events.size(); })
      .def("events", &schedule_events,
           "Returns the steps, each as (kind, peer or task number, bytes or the task's count, ticket).")
      .def("timing", &schedule_timing, py::arg("latency"), py::arg("bandwidth"), py::arg("spread"), py::arg("inside"),
           py::arg("tasks"),
           "Returns estimates of (total seconds, seconds in kernels, bytes per rank that leave the node).")
      .def_static("replay", &replay_schedules, py::arg("schedules"), py::arg("latency"), py::arg("bandwidth"),
                  py::arg("spread"), py::arg("inside"), py::arg("tasks"),
                  "Returns the same estimates as timing(), by simulating the schedules of all ranks.");
}

}  // namespace pycoll::bind

// Records go to Python as bytes, with times in nanoseconds; pycoll/runtime/monitor/events.py knows their layouts.
#include <pybind11/stl.h>

#include "algo/registry.h"
#include "bind/bind.h"
#include "trace/alarm.h"
#include "trace/silences.h"
#include "trace/trace.h"

namespace pycoll::bind {
namespace py = pybind11;
namespace {

using trace::Trace;

template <class Record>
py::bytes as_py_bytes(const std::vector<Record>& records) {
  return {reinterpret_cast<const char*>(records.data()), records.size() * sizeof(Record)};
}

template <class Record>
py::bytes in_nanoseconds(std::vector<Record> records) {
  const TickScale scale;
  for (Record& record : records) record.convert(scale);
  return as_py_bytes(records);
}

template <auto ring>
py::tuple read_ring(const Trace& self, uint64_t first, uint64_t most) {
  auto [records, next] = (self.*ring)().read(first, most);
  return py::make_tuple(in_nanoseconds(std::move(records)), next);
}

py::dict state_of(const Trace& self) {
  py::dict state;
  state["under_way"] = in_nanoseconds(self.under_way());
  state["begun"] = self.begun();
  state["dropped"] = self.events().dropped();
  state["queued"] = self.queued.load();
  state["codecs"] = self.codecs();
  const Trace::LastFailure failure = self.failure();
  state["failure"] = py::make_tuple(py::bytes(failure.sentence).attr("decode")("utf-8", "replace"), failure.culprit,
                                    failure.fatal, failure.at);
  return state;
}

py::tuple totals_of(const Trace& self) {
  return py::make_tuple(as_py_bytes(self.totals().series()), as_py_bytes(self.totals().waited_for()));
}

std::string describe_event(const std::string& event) {
  Signature signature;
  PYCOLL_CHECK(event.size() == sizeof(trace::Event), "an event of ", event.size(), " bytes");
  std::memcpy(static_cast<void*>(&signature), event.data(), sizeof signature);
  PYCOLL_CHECK(int(signature.kind) < kKinds && int(signature.dtype) < kDTypes && int(signature.op) < kReduceOps &&
                   int(signature.algo) < algo::algo_count(),
               "a damaged event");
  return describe(signature);
}

template <class Enum>
py::list names_of_all(int count) {
  py::list names;
  for (int i = 0; i < count; ++i) names.append(name_of(Enum(i)));
  return names;
}

py::list silences() {
  constexpr const char* kStates[] = {"silent", "heard", "lost"};
  py::list all;
  for (const trace::Silence& each : trace::silences())
    all.append(py::make_tuple(each.rank, each.host, kStates[int(each.state)], each.seconds, each.count));
  return all;
}

}  // namespace

void bind_trace(py::module_& m) {
  py::class_<Trace, std::shared_ptr<Trace>>(m, "Trace")
      .def("events", &read_ring<&Trace::events>, py::arg("first"), py::arg("most"))
      .def("transfers", &read_ring<&Trace::transfers>, py::arg("first"), py::arg("most"))
      .def("state", &state_of)
      .def("totals", &totals_of)
      .def_property_readonly("closed", [](const Trace& self) { return self.closed.load(); })
      .def_readwrite("paused", &Trace::paused);
  m.def("describe_event", &describe_event, py::arg("event"));
  m.def("set_alarm", &trace::set_alarm, py::arg("socket"));
  m.def("silences", &silences,
        "Returns each rank's latest period of silence as (rank, host, state, seconds, number of silences so far). The "
        "state is \"silent\", \"heard\" or \"lost\".");
  m.attr("KINDS") = names_of_all<Kind>(kKinds);
  m.attr("ALGOS") = names_of_all<Algo>(algo::algo_count());
  m.attr("DTYPES") = names_of_all<DType>(kDTypes);
}

}  // namespace pycoll::bind

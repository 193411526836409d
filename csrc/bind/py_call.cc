#include "bind/py_call.h"

#include <pybind11/stl.h>

#include <array>
#include <unordered_map>

#include "bind/device_array.h"
#include "bind/parse.h"
#include "bind/py_feedback.h"
#include "bind/queued_arrays.h"
#include "comm/plan.h"

namespace pycoll::bind {

PyCall::PyCall(Communicator& communicator, Kind kind, Object x, Object out, const Keywords& options)
    : communicator_(communicator), name_(name_of(kind)) {
  call_.kind = kind;
  for (Py_ssize_t i = 0; options.names && i < PyTuple_GET_SIZE(options.names); ++i)
    if (options.values[i] != Py_None)
      set(text_of(PyTuple_GET_ITEM(options.names, i), "option"), py::reinterpret_borrow<py::object>(options.values[i]));
  borrowed_.reserve(2);
  const bool in_place = x.is(out);
  const Arrays in = borrow(x, in_place ? Access::write : Access::read);
  set_arrays(call_, communicator.rank(), in, in_place ? in : borrow(out, Access::write));
  set_counts(call_, communicator.rank(), communicator.size(), counts_, recv_counts_);
  if (call_.device.is_host()) {
    InFlight::check(call_, communicator);
    return;
  }
  call_.ordering = ordering_of(borrowed_);
  if (!feedback_) return;
  PyFeedback& feedback = feedback_.cast<PyFeedback&>();
  if (!feedback.array || feedback.array->buffer().device != call_.device) return;
  feedback.array->ask_stream(name_.data());
  add_to(*call_.ordering, *feedback.array);
  if (feedback.made) call_.ordering->begins.push_back(feedback.made);
}

void PyCall::set(std::string_view option, Object value) {
  using Set = void (*)(PyCall&, Object);
  static const std::unordered_map<std::string_view, Set> options = {
      {"op", [](PyCall& to, Object x) { to.call_.op = parse_op(x); }},
      {"factor", [](PyCall& to, Object x) { to.call_.factor = number(x, to.name_, "factor"); }},
      {"algo", [](PyCall& to, Object x) { to.call_.algo = parse_algo(x); }},
      {"timeout", [](PyCall& to, Object x) { to.call_.timeout = seconds(x, to.name_); }},
      {"root", [](PyCall& to, Object x) { to.call_.root = whole<int>(x, to.name_, "root"); }},
      {"source", [](PyCall& to, Object x) { to.call_.source = whole<int>(x, to.name_, "source"); }},
      {"tag", [](PyCall& to, Object x) { to.call_.tag = whole<uint64_t>(x, to.name_, "tag"); }},
      {"lenient", [](PyCall& to, Object x) { to.call_.lenient = x.cast<bool>(); }},
      {"is_hidden", [](PyCall& to, Object x) { to.call_.is_hidden = x.cast<bool>(); }},
      {"runs_alone", [](PyCall& to, Object x) { to.call_.runs_alone = x.cast<bool>(); }},
      {"runs_next", [](PyCall& to, Object x) { to.call_.runs_next = x.cast<bool>(); }},
      {"counts", [](PyCall& to, Object x) { to.counts_ = x.cast<std::vector<size_t>>(); }},
      {"recv_counts", [](PyCall& to, Object x) { to.recv_counts_ = x.cast<std::vector<size_t>>(); }},
      {"codec", [](PyCall& to, Object x) { to.call_.compression.codec = x.cast<std::shared_ptr<codec::Codec>>(); }},
      {"step", [](PyCall& to, Object x) { to.call_.compression.step = whole<uint64_t>(x, to.name_, "step"); }},
      {"intra_node", [](PyCall& to, Object x) { to.call_.compression.intra_node = x.cast<bool>(); }},
      {"feedback",
       [](PyCall& to, Object x) {
         to.call_.compression.feedback = &x.cast<PyFeedback&>().state;
         to.feedback_ = x;
       }},
  };
  options.at(option)(*this, value);
}

Arrays PyCall::borrow(Object x, Access access) {
  Arrays arrays;
  if (x.is_none()) return arrays;
  arrays.list = PyList_CheckExact(x.ptr()) || PyTuple_CheckExact(x.ptr());
  const Use use = reduces(call_.kind) ? Use::computed : Use::moved;
  const auto add = [&](py::handle array) {
    arrays.each.push_back(borrowed_.emplace_back(array, name_.data(), access, use));
  };
  if (!arrays.list)
    add(x);
  else
    for (const py::handle array : x) add(array);
  return arrays;
}

void PyCall::run() {
  call_.site = call_site;
  const auto owner = share_with_mpi(communicator_, call_, borrowed_);
  try {
    const py::gil_scoped_release unlocked;
    communicator_.run(call_);
  } catch (...) {
    if (call_.ordering && call_.ordering->end) follow_failed_call(owner);
    throw;
  }
}

// A device that is stuck still has work of the call, which the arrays and the caller's later work have to wait for.
// `owner` has the arrays if MPI shares them.
void PyCall::follow_failed_call(std::shared_ptr<void> owner) try {
  Ordering& ordering = *call_.ordering;
  ordering.kept = std::make_shared<std::array<std::shared_ptr<void>, 2>>(std::array{owner, take_arrays(py::none())});
  const OnDevice on(call_.device);
  for (const auto stream : ordering.streams) ordering.end->hold_up(stream);
} catch (const DeviceError&) {  // The device has failed, so nothing runs there any more.
}

std::shared_ptr<void> PyCall::take_arrays(Object result) {
  struct Kept {
    std::vector<Borrowed> arrays;
    py::object result, feedback;
  };
  return held_by_core(Kept{std::move(borrowed_), result, feedback_});
}

PyWork PyCall::submit(Object result) {
  PyWork work;
  work.array = result;
  work.device = call_.device;
  work.ordering = call_.ordering;
  if (call_.ordering && !call_.is_captured()) {
    for (const Borrowed& array : borrowed_) work.streams.add(array);
    if (feedback_)
      if (const auto& residual = feedback_.cast<PyFeedback&>().array) work.streams.add(*residual);
  }
  work.signature = signature_of(call_);
  for (const ConstBuffer& piece : call_.pieces_in) {
    work.signature.dtype = piece.dtype;
    work.signature.count += piece.count;
  }
  work.unheeded = call_.device.is_host() && called_by_user();
  // The site of a message from torch's backend is never shown, and finding it would take a tenth of a short call.
  if (!result.is_none() || !point_to_point(call_.kind)) work.site = call_site();
  call_.site = [site = work.site] { return site; };
  const std::shared_ptr<void> kept = take_arrays(result);
  if (call_.device.is_host()) work.arrays = kept;
  std::optional<Footprint> memory;
  if (work.unheeded) memory.emplace(call_, communicator_.rank(), InFlight::kWatched);
  auto spans = QueuedArrays::spans_of(call_, communicator_.rank());
  {
    const py::gil_scoped_release unlocked;
    work.work = communicator_.submit(std::move(call_), kept);
  }
  QueuedArrays::add(communicator_, work.work, std::move(spans));
  if (memory) InFlight::add(communicator_, work.work, std::move(*memory), work.signature, work.site);
  return work;
}

}  // namespace pycoll::bind

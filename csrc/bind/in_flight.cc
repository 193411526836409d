#include "bind/in_flight.h"

#include <pybind11/pybind11.h>

#include <algorithm>

namespace pycoll::bind {
namespace {

constexpr size_t kWatched = 32;  // the latest operations, and the first arrays of each: a call stays cheap

// The module of the first caller outside pycoll.comm, and how many frames up that is.
std::pair<std::string, int> caller() {
  auto frame = pybind11::reinterpret_borrow<pybind11::object>(reinterpret_cast<PyObject*>(PyEval_GetFrame()));
  for (int level = 1; frame && !frame.is_none(); ++level, frame = frame.attr("f_back")) {
    std::string module = pybind11::str(frame.attr("f_globals").attr("get")("__name__", ""));
    if (!module.starts_with("pycoll.comm.")) return {std::move(module), level};
  }
  return {"", 1};
}

bool share_bytes(const std::vector<ConstBuffer>& some, const std::vector<ConstBuffer>& others) {
  for (const ConstBuffer& one : some)
    for (const ConstBuffer& other : others)
      if (std::max(one.data, other.data) < std::min(one.at(one.count), other.at(other.count))) return true;
  return false;
}

}  // namespace

bool called_by_user() {
  return !caller().first.starts_with("pycoll.");
}

void warn_user(const std::string& sentence) {
  if (PyErr_WarnEx(PyExc_RuntimeWarning, sentence.c_str(), caller().second) != 0) throw pybind11::error_already_set();
}

std::vector<InFlight::Operation> InFlight::operations_;

InFlight::Memory::Memory(const Call& call, int rank) {
  if (!call.device.is_host()) return;
  if (call.in.data) read.push_back(call.in);
  auto& out = call.kind == Kind::broadcast && rank == call.root ? read : written;
  if (call.out.data) out.push_back(call.out);
  std::copy_n(call.pieces_in.begin(), std::min(call.pieces_in.size(), kWatched), std::back_inserter(read));
  std::copy_n(call.pieces_out.begin(), std::min(call.pieces_out.size(), kWatched), std::back_inserter(out));
}

void InFlight::add(const std::shared_ptr<Work>& work, Memory memory, std::string what) {
  if (memory.read.empty() && memory.written.empty()) return;
  if (operations_.size() == kWatched) operations_.erase(operations_.begin());
  operations_.push_back({work, std::move(memory), std::move(what)});
}

void InFlight::compare(const Call& call, int rank) {
  std::erase_if(operations_, [](const Operation& each) {
    const auto work = each.work.lock();
    return !work || work->done();
  });
  const Memory own(call, rank);
  for (const auto& [work, its, what] : operations_)
    if (share_bytes(own.written, its.written) || share_bytes(own.written, its.read) ||
        share_bytes(own.read, its.written))
      return warn_user(
          concat(name_of(call.kind), ": got an array that is still used by ", what, "; wait() for that first"));
}

}  // namespace pycoll::bind

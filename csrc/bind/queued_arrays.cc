#include "bind/queued_arrays.h"

#include <pybind11/pybind11.h>

#include <algorithm>

namespace pycoll::bind {

std::vector<QueuedArrays::Collective> QueuedArrays::collectives_;

// A collective on a device counts until its Work is dropped, because querying the device would end the capture of a
// CUDA graph.
bool QueuedArrays::Collective::has_ended() const {
  const auto held = work.lock();
  return !held || (held->ended() && !held->end());
}

std::vector<QueuedArrays::Span> QueuedArrays::spans_of(const Call& call, int rank) {
  std::vector<Span> spans;
  if (point_to_point(call.kind) || call.is_captured()) return spans;
  spans.reserve(2 + call.pieces_in.size() + call.pieces_out.size());
  const auto add = [&](ConstBuffer array, bool is_written) {
    if (array.count) spans.push_back({uintptr_t(array.data), uintptr_t(array.data) + array.bytes(), is_written});
  };
  const bool writes = call.kind != Kind::broadcast || rank != call.root;
  add(call.in, false);
  add(call.out, writes);
  for (const ConstBuffer& piece : call.pieces_in) add(piece, false);
  for (const Buffer& piece : call.pieces_out) add(piece, writes);
  return spans;
}

void QueuedArrays::add(const Communicator& communicator, const std::shared_ptr<Work>& work, std::vector<Span> spans) {
  if (spans.empty()) return;
  if (collectives_.size() == collectives_.capacity()) {
    std::erase_if(collectives_, [](const Collective& each) { return each.has_ended(); });
    collectives_.reserve(2 * collectives_.size());
  }
  collectives_.push_back({&communicator, work, std::move(spans)});
}

void QueuedArrays::await(const Communicator& communicator, Span span, DeviceRuntime::Stream stream) {
  if (communicator.in_fork()) return;
  const auto conflicts = [&](const Span& other) {
    return (span.is_written || other.is_written) && std::max(span.begin, other.begin) < std::min(span.end, other.end);
  };
  std::erase_if(collectives_, [](const Collective& each) { return each.has_ended(); });
  std::vector<std::shared_ptr<Work>> earlier;
  for (const Collective& each : collectives_)
    if (each.communicator == &communicator && std::ranges::any_of(each.spans, conflicts))
      if (auto work = each.work.lock()) earlier.push_back(std::move(work));
  if (earlier.empty()) return;
  const pybind11::gil_scoped_release unlocked;
  for (const auto& work : earlier) {
    work->wait(Work::kForever);  // The operation has a deadline of its own.
    if (!work->end() || work->exception()) continue;
    const OnDevice on(work->end()->device());
    work->end()->hold_up(stream);
  }
}

}  // namespace pycoll::bind

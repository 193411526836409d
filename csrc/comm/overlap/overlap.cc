#include "comm/overlap/overlap.h"

#include <algorithm>
#include <new>
#include <utility>

#include "transport/wakeup.h"

namespace pycoll {
namespace {

static_assert(kTags <= trace::Trace::kMostOpen);

// Returns how many bytes later calls may have in flight. They share the link with the oldest and delay it, so they get
// only enough to keep the link busy during round trips. On a near link, the window covers ranks that are briefly late.
size_t overlap_window(LinkSpeed link) {
  constexpr double kRoundTrips = 16, kNearSeconds = 0.5, kMostNearBytes = 1 << 20;
  const double in_flight = link.best_rate() * link.round_trip;
  return size_t(std::max(kRoundTrips * in_flight, std::min(link.best_rate() * kNearSeconds, kMostNearBytes)));
}
// A call that is longer than this many windows hardly gains.
constexpr size_t kMostWindows = 2;

size_t array_bytes_of(const Call& call) {
  size_t bytes = std::max(call.in.bytes(), call.out.bytes());
  for (const ConstBuffer& piece : call.pieces_in) bytes += piece.bytes();
  return bytes;
}

// Estimates the bytes that a rank sends.
size_t wire_bytes_of(const Call& call, size_t array_bytes) {
  const DType dtype = call.pieces_in.empty() ? call.in.dtype : call.pieces_in.front().dtype;
  const auto& codec = call.compression.codec;
  return (codec ? codec->estimated_bytes(array_bytes / size_of(dtype)) : array_bytes) *
         (call.kind == Kind::allreduce ? 2 : 1);
}

}  // namespace

// On a near link, a device's call hides its handshake behind the work before it instead. The kernels between the GPUs
// of a node need one order. A rank that only receives must not wait for its device.
bool Overlap::suits_fiber_device(const Call& call) const {
  return planning_.round_trip >= kHighRoundTrip && planning_.nodes == planning_.size && call.ordering->asynchronous &&
         all_contribute_and_receive(call.kind);
}

// Whether the call must run alone. A barrier promises that all ranks have ended their earlier calls. An uneven alltoall
// chooses its algorithm only while it runs.
bool Overlap::needs_turn(const Call& call) const {
  if (call.kind == Kind::none || call.kind == Kind::barrier || point_to_point(call.kind) || call.runs_alone)
    return true;
  if ((!call.device.is_host() && !suits_fiber_device(call)) || (call.kind == Kind::alltoall && call.uneven))
    return true;
  const codec::Feedback* const feedback = call.compression.feedback;
  if (feedback && feedback->residual.data && feedback->residual.device != call.device) return true;
  const algo::SelectionInput input = selection_input_of(call, planning_);
  const algo::Algorithm& row = algo::choose(input, planning_.table);
  return !row.can_overlap(input) || (routes_.node && row.uses_host_buffer(input));
}

// A refusal is cached, because only the end of a call can lift it, and a long list of arrays takes time to compare.
bool Overlap::admit(const Call& call) {
  if (&call == refused_ || awaits_device()) return false;
  const bool is_admitted = reserve_for(call);
  if (!is_admitted && !is_empty()) refused_ = &call;
  return is_admitted;
}

bool Overlap::reserve_for(const Call& call) {
  if (failure_ || running_.size() == kTags || needs_turn(call)) return false;
  // RandomK needs the same step on all ranks. A call without a codec advances that step only if it fails.
  const Compression& compression = call.compression;
  const bool counts =
      compression.codec && !compression.step && compression.codec->properties().allreduce == codec::Allreduce::random_k;
  const auto is_plain = [](const Running& each) { return !each.slot->fiber->call().compression.codec; };
  if (counts && std::ranges::any_of(running_, is_plain)) return false;
  const size_t array_bytes = array_bytes_of(call), wire_bytes = wire_bytes_of(call, array_bytes);
  size_t arrays = array_bytes, behind_oldest = wire_bytes;
  for (const Running& each : running_) {
    arrays += each.array_bytes;
    if (&each != &running_.front()) behind_oldest += each.wire_bytes;
  }
  const size_t window = overlap_window(routes_.world.speed());
  if (arrays > kMostArrayBytes || behind_oldest > (is_empty() ? kMostWindows : 1) * window) return false;
  try {
    Footprint footprint(call, routes_.world.rank());
    if (call.compression.feedback) footprint.add(*call.compression.feedback);
    const auto conflicts = [&](const Running& each) { return footprint.conflicts_with(each.footprint); };
    if (std::ranges::any_of(running_, conflicts)) return false;
    admitted_ = {&slot_for(array_bytes), std::move(footprint), array_bytes, wire_bytes};
    return true;
  } catch (const std::bad_alloc&) {
    return false;  // The call can still run in turn, which needs no further stack.
  }
}

// Returns a free fiber. Short calls leave the fibers that have much scratch memory to long ones.
Overlap::Slot& Overlap::slot_for(size_t array_bytes) {
  const auto misfit = [&](const Slot& slot) {
    return std::tuple(!slot.is_free, array_bytes - std::min(array_bytes, slot.largest), slot.largest);
  };
  const auto best = std::ranges::min_element(slots_, {}, misfit);
  Slot& slot = best != slots_.end() && best->is_free ? *best : slots_.emplace_back();
  slot.largest = std::max(slot.largest, array_bytes);
  size_t kept = 0;
  for (Slot& other : slots_)
    if (other.is_free && &other != &slot && (kept += other.largest) > kMostArrayBytes) other = {};
  if (!slot.fiber) slot.fiber = std::make_unique<FiberCall>(routes_, planning_, node_of_, failure_);
  return slot;
}

void Overlap::begin(Call& call, std::shared_ptr<Work> work, uint32_t tag, Deadline deadline) {
  Slot& slot = *running_.emplace_back(*std::exchange(admitted_, {})).slot;
  slot.is_free = false;
  slot.fiber->begin(call, std::move(work), tag, deadline);
}

void Overlap::show_agreement() {
  if (!failure_ && oldest().is_agreed() && !std::exchange(is_agreement_shown_, true))
    routes_.world.peers().agree(signature_of(oldest().call()));
}

void Overlap::advance(const std::function<bool()>& is_interrupted, Deadline deadline) {
  FiberCall& first = *running_.front().slot->fiber;
  bool can_go_on = false;
  const auto ready = [&] {
    if (routes_.node && !can_go_on) routes_.world.progress();
    for (const Running& each : running_) can_go_on |= each.slot->fiber->test();
    if (awaits_device()) routes_.world.wakeup()->shorten_sleep();
    return can_go_on || is_interrupted();
  };
  show_agreement();
  const Ticks before = ticks();
  try {
    const Peers::Waiting of_world(routes_.world.peers(), first.awaited());
    const Peers::Waiting of_node(routes_.node_or_world().peers(), first.awaited());
    if (!failure_) routes_.world.wait_until(ready, first.awaited_peer(), deadline);
  } catch (...) {
    routes_.world.abandon();
    failure_ = std::current_exception();
  }
  first.add_wait(ticks() - before);
  for (const Running& each : running_) {
    if (each.slot->fiber->is_ready()) each.slot->fiber->resume();
    if (first.has_ended()) return;  // The program may be waiting for it.
  }
}

FiberCall& Overlap::pop() {
  show_agreement();
  is_agreement_shown_ = false;
  refused_ = nullptr;
  Slot& slot = *running_.front().slot;
  running_.pop_front();
  slot.is_free = true;
  return *slot.fiber;
}

void Overlap::fail(std::exception_ptr error) {
  if (!failure_) failure_ = std::move(error);
}

}  // namespace pycoll

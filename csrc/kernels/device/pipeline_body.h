// A collective on arrays that peers do not reach, in one kernel: core/device_meeting.h says what it does.
//
// Ranks write to each other and read only their own memory, since a write over a bus does not wait for an answer. Step
// s sends segment s, reduces segment s - 1, and takes the oldest one out of the inbox; ranks meet between two steps.
#pragma once
#include "kernels/device/meeting.h"
#include "kernels/device/reduce_body.h"

namespace pycoll::kernels::device {
namespace {

// The pipeline's kernel. It serves all types and operators, which it dispatches per segment, so it is loaded only once.
struct Pipeline {
  DevicePipeline plan;

  template <class C>
  PYCOLL_IN_PLACE PYCOLL_DEVICE void operator()(C& on) const {
    const DeviceMeeting& at = plan.meeting;
    uint64_t arrival = plan.meets ? begin_meetings(on, at) : plan.first_step;
    PYCOLL_NO_UNROLL
    for (uint32_t step = plan.first_step; step < plan.end_step; ++step) {
      if (step > plan.first_step && !barrier(on, at, ++arrival)) return;
      const uint64_t read = arrival % 2 * DevicePipeline::kHalfBytes, written = DevicePipeline::kHalfBytes - read;
      PYCOLL_NO_UNROLL
      for (uint32_t i = 0; i < 2 * at.ranks; ++i) {
        const DeviceCopy copy = i < at.ranks ? sending(step, i, written) : taking(step, i - at.ranks, read);
        if (copy.bytes) copy_bytes(on, copy.to, copy.from, copy.bytes);
      }
      if (plan.routing.sources && step > 0) reduce(on, length_of(plan.routing.reduced, step - 1), read, written);
    }
  }

 private:
  // Returns the length of a segment of a piece of `bytes` bytes.
  PYCOLL_DEVICE uint64_t length_of(uint64_t bytes, uint32_t segment) const {
    const uint64_t begin = segment * plan.slot;
    return begin >= bytes ? 0 : bytes - begin < plan.slot ? bytes - begin : plan.slot;
  }

  // Returns the inbox in which `peer` reads what this rank writes.
  PYCOLL_DEVICE std::byte* inbox_of(uint32_t peer) const {
    return peer == plan.meeting.rank ? plan.own : plan.inboxes[peer];
  }

  // Returns a step's copy to the peer `hop` ranks on. Ranks begin with different peers, so no link has all traffic.
  PYCOLL_DEVICE DeviceCopy sending(uint32_t step, uint32_t hop, uint64_t half) const {
    const uint32_t rank = plan.meeting.rank, peer = (rank + hop) % plan.meeting.ranks;
    const DeviceRouting::Piece& piece = plan.routing.sent[peer];
    const uint64_t bytes = length_of(piece.bytes, step);
    return {inbox_of(peer) + half + rank * plan.slot, bytes ? piece.data + step * plan.slot : nullptr, bytes};
  }

  PYCOLL_DEVICE DeviceCopy taking(uint32_t step, uint32_t peer, uint64_t half) const {
    const bool reduces = plan.routing.sources;
    const uint32_t lag = reduces ? 2 : 1;
    const DeviceRouting::Piece& piece = plan.routing.received[peer];
    const uint64_t bytes = step < lag ? 0 : length_of(piece.bytes, step - lag);
    const uint64_t place = half + (reduces ? DevicePipeline::kRegionBytes : 0) + peer * plan.slot;
    const uint32_t rank = plan.meeting.rank;
    const uint32_t holder = reduces && plan.own != plan.inboxes[rank] ? (peer + 1) % plan.meeting.ranks : rank;
    const std::byte* const inbox = peer == rank ? plan.own : plan.inboxes[holder];
    return {bytes ? piece.data + (step - lag) * plan.slot : nullptr, inbox + place, bytes};
  }

  // Reduces a segment in whole tiles, for which a slot has room. Nobody reads what lies beyond the segment's end.
  template <class C>
  PYCOLL_IN_PLACE PYCOLL_DEVICE void reduce(C& on, uint64_t bytes, uint64_t read, uint64_t written) const {
    const DeviceRouting& routing = plan.routing;
    const uint32_t rank = plan.meeting.rank, ranks = plan.meeting.ranks;
    const auto source = [&](uint32_t s) {
      const uint32_t peer = routing.first + s - (routing.first + s < ranks ? 0 : ranks);
      return (peer == rank ? plan.own : plan.inboxes[rank]) + read + peer * plan.slot;
    };
    const uint64_t result = written + DevicePipeline::kRegionBytes + rank * plan.slot;
    with_reduction(routing.op, routing.dtype, [&]<class E, class Op>() PYCOLL_IN_PLACE {
      // Short integers are rare, and their vectors take the most registers and code.
      constexpr bool whole = sizeof(ValueOf<E>) >= 4;
      using Part = Rows<typename E::Stored, whole>;
      constexpr uint64_t kBytes = Part::tile * sizeof(typename E::Stored);
      static_assert(DevicePipeline::kTileBytes % kBytes == 0);
      PYCOLL_NO_UNROLL
      for (uint64_t tile = on.block(); tile * kBytes < bytes; tile += on.blocks()) {
        const Place at{tile * Part::tile + on.thread() * Part::lanes, ~uint64_t(0)};
        const Part sum = reduce_rows<E, Op, whole>(source, routing.sources, routing.divisor, at);
        PYCOLL_NO_UNROLL
        for (uint32_t peer = 0; peer < ranks; ++peer)
          if (routing.receivers >> peer & 1) sum.store(inbox_of(peer) + result, at);
      }
    });
  }
};
static_assert(sizeof(Pipeline) <= 4096, "what CUDA 12.0 allows the parameters of a kernel");

}  // namespace
}  // namespace pycoll::kernels::device

// Top-k as one fill with zeros and two kernels, for whatever machine runs them: a CUDA stream, or fibers.
//
// A machine has run(blocks, body), in order, zero(memory, bytes), and fill(): how many blocks keep it busy.
#pragma once
#include <algorithm>

#include "kernels/device/topk_body.h"

namespace pycoll::kernels::device {

struct Collect {
  static constexpr uint32_t kResidentBlocks = 3;  // On sm_75, ptxas would spill to fit a fourth.
  TopkJob job;
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    collect(on, job, find_floor(on, job));
  }
};
struct Emit {
  TopkJob job;
  uint32_t* entries;  // or null
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (entries && on.block() == 0 && on.thread() == 0) *entries = job.work->entries;
    Phases<C> phases(on, &job.work->phases[1]);
    narrow_down(phases, job);
  }
};

// The offsets of a selection's scratch memory, in this order.
struct TopkLayout {
  size_t room, work, status, index, value, bytes;
  constexpr TopkLayout(size_t count, size_t k)
      : room(std::min(count, 2 * k + count / 512 + 4096)),
        work(0),
        status((sizeof(TopkWork) + 15) / 16 * 16),
        index(status + (count + kTile - 1) / kTile * 2 * sizeof(uint64_t)),
        value(index + (room + 3) / 4 * 4 * sizeof(uint32_t)),
        bytes(value + room * sizeof(float)) {}
};

// The arguments of a selection.
struct Selection {
  Floats in;
  float* residual;    // or null
  size_t k;           // at most in.count
  TopkKept* kept;     // the state of successive exact selections, or null
  Entries out;        // room for k entries
  uint32_t* entries;  // receives their number, or null
  Choice choice = Choice::exact;
};

// A selection whose candidates are being collected, and the blocks of the kernel that is to end it.
struct Collecting {
  TopkJob job;
  uint32_t blocks;
};

// Launches all of a selection but its second kernel. `scratch` has TopkLayout(in.count, k).bytes, aligned to 16.
template <class Machine>
Collecting begin_selection(Machine& machine, const Selection& what, std::byte* scratch) {
  const size_t count = what.in.count, k = what.k, fewest = what.choice == Choice::exact ? k : k - k / 4;
  const TopkLayout layout(count, k);
  const TopkJob job{.in = what.in,
                    .residual = {what.residual, what.residual ? count : 0},
                    .fewest = uint32_t(fewest),
                    .k = uint32_t(k),
                    .sample = {count, fewest},
                    .out = what.out,
                    .candidates = {reinterpret_cast<uint32_t*>(scratch + layout.index),
                                   reinterpret_cast<float*>(scratch + layout.value)},
                    .room = uint32_t(layout.room),
                    .kept = what.kept,
                    .work = reinterpret_cast<TopkWork*>(scratch),
                    .status = reinterpret_cast<uint64_t*>(scratch + layout.status)};
  const uint32_t blocks = std::min(machine.fill(), job.tiles());
  machine.zero(scratch, layout.index);
  if (k > 0 || what.residual) machine.run(blocks, Collect{job});
  return {job, std::max(blocks, 1u)};
}

// Runs a whole selection, with `scratch` as for begin_selection().
template <class Machine>
void select(Machine& machine, const Selection& what, std::byte* scratch) {
  const auto [job, blocks] = begin_selection(machine, what, scratch);
  machine.run(blocks, Emit{job, what.entries});
}

}  // namespace pycoll::kernels::device

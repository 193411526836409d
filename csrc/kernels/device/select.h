// Top-k as one fill with zeros and two kernels, for whatever machine runs them: a CUDA stream, or fibers.
//
// A machine has run(blocks, body), in order, zero(memory, bytes), and fill(): how many blocks keep it busy.
#pragma once
#include <algorithm>

#include "kernels/device/topk_body.h"

namespace pycoll::kernels::device {

struct Collect {
  static constexpr uint32_t kResidentBlocks = 4;
  TopkJob job;
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    find_candidates(on, job);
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
  size_t room, tiles, status, runs, list_bytes, lists, bytes;  // The working state is first, and the lists are two.
  constexpr TopkLayout(size_t count, size_t k)
      : room(std::min(count, 2 * k + count / 512 + 4096)),
        tiles((count + kTile - 1) / kTile),
        status(round_up(sizeof(TopkWork), 16)),
        runs(status + (tiles + tiles / kThreads + 1) * sizeof(uint64_t)),
        list_bytes(2 * round_up(room * sizeof(float), 16)),
        lists(round_up(runs + tiles * sizeof(InAnyOrder::Run), 16)),
        bytes(lists + 2 * list_bytes) {}

  Entries list(std::byte* scratch, size_t number) const {
    std::byte* const first = scratch + lists + number * list_bytes;
    return {reinterpret_cast<uint32_t*>(first), reinterpret_cast<float*>(first + list_bytes / 2)};
  }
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
                    .unordered = layout.list(scratch, 0),
                    .candidates = layout.list(scratch, 1),
                    .room = uint32_t(layout.room),
                    .kept = what.kept,
                    .work = reinterpret_cast<TopkWork*>(scratch),
                    .status = reinterpret_cast<uint64_t*>(scratch + layout.status),
                    .runs = reinterpret_cast<InAnyOrder::Run*>(scratch + layout.runs)};
  const uint32_t blocks = std::min(machine.fill(), job.tiles());
  machine.zero(scratch, layout.runs);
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

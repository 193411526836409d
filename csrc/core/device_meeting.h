// The shared state of the kernels that a node's ranks run together. Every rank launches one kernel for an operation.
// The kernels meet, as at a barrier, in memory that all of them can access, and no host waits.
#pragma once
#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "core/dtype.h"
#include "core/op.h"

namespace pycoll {

// A barrier between the ranks' kernels. Each rank polls a row of cells in its own memory, in which every other rank
// writes one cell.
struct DeviceMeeting {
  static constexpr uint32_t kMostRanks = 64;
  // The most blocks of a kernel that waits for others. This few leave room for the program's own kernels.
  static constexpr uint32_t kMostBlocks = 32;
  // cells[r][s] counts rank s's arrivals at barriers with rank r, and cells[r][r] counts r's own. All start at 0.
  uint64_t* cells[kMostRanks] = {};
  uint32_t* tickets = nullptr;  // two counters on this rank's device, which are 0 between kernels
  // This rank's abort flag, in host memory. Once it is nonzero, kernels wait for nobody. A kernel sets it itself after
  // waiting for `patience` nanoseconds.
  uint64_t* gave_up = nullptr;
  uint64_t patience = 0;
  uint32_t rank = 0, ranks = 0;  // With 0 ranks, the kernel runs alone.
  // The number of blocks per rank that fit on its device at once, so that no block waits for one that cannot start.
  uint32_t blocks = kMostBlocks;

  uint64_t grid_for(uint64_t wanted) const { return std::clamp<uint64_t>(wanted, 1, blocks); }
};

// One operation of all ranks, with one kernel each. They meet once this rank's input can be read. With `closes` they
// meet again at the end, after which no rank accesses another's memory.
struct DeviceExchange {
  DeviceMeeting meeting;
  bool closes = false;
  // An input that the others cannot access in place. The kernel copies it to `stage` before the barrier.
  const std::byte* shown = nullptr;
  std::byte* stage = nullptr;
  size_t shown_bytes = 0;
  // The bytes of each half of a stage, or 0 if sources are read in place. The halves are used in turn. The kernel
  // counts the turns itself, so that a captured graph can be replayed, and `stage` and the sources point to the first
  // halves.
  size_t half = 0;
};

struct DeviceCopy {
  std::byte* to;
  const std::byte* from;
  size_t bytes;
};

// One rank's share in a collective on arrays that peers cannot access: what it sends to each rank, itself included, and
// where it puts what it receives from each.
struct DeviceRouting {
  struct Piece {
    std::byte* data = nullptr;
    size_t bytes = 0;
  };
  Piece sent[DeviceMeeting::kMostRanks] = {}, received[DeviceMeeting::kMostRanks] = {};
  size_t longest = 0;  // the bytes of the longest piece of any rank

  // If `sources` is nonzero, this rank reduces the pieces of that many ranks, from rank `first` on and wrapping around.
  // It sends the result to the ranks whose bits are set in `receivers`, and `received` then refers to those results.
  uint32_t sources = 0, first = 0;
  uint64_t receivers = 0;
  size_t reduced = 0;  // bytes of each source
  ReduceOp op = ReduceOp::sum;
  DType dtype = DType::u8;
  int divisor = 1;
};

// A routing, carried out in segments of `slot` bytes. Each rank has an inbox of two halves, which are written in turn;
// a half has a region for what is sent and one for results; a region has a slot for each rank.
struct DevicePipeline {
  static constexpr size_t kTileBytes = 8 << 10;  // A slot is a whole number of these.
  static constexpr size_t kRegionBytes = 4 << 20, kHalfBytes = 2 * kRegionBytes, kInboxBytes = 2 * kHalfBytes;

  DeviceMeeting meeting;
  DeviceRouting routing;
  std::byte* inboxes[DeviceMeeting::kMostRanks] = {};
  // The destination of what a rank sends to itself. That is its inbox, unless the inboxes are host memory. Then it is a
  // similar buffer on its device, and a result is written only to the next rank's inbox, where all other receivers read
  // it.
  std::byte* own = nullptr;
  size_t slot = 0;
  uint32_t first_step = 0, end_step = 0;
  bool meets = true;  // If it is false, a kernel runs one step, and the hosts synchronize before and after it.

  // Returns the number of steps until the last segment has reached its destination.
  uint32_t steps() const { return uint32_t((routing.longest + slot - 1) / slot) + (routing.sources ? 2 : 1); }
};

}  // namespace pycoll

// What the kernels of a node's ranks do together. Every rank launches one for an operation; they meet in memory that
// all of them reach, and no host waits.
#pragma once
#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "core/dtype.h"
#include "core/op.h"

namespace pycoll {

// Where they meet. A rank has a row of cells in its own memory, which is where it waits, and one cell there for each
// other rank, which that one alone writes.
struct DeviceMeeting {
  static constexpr uint32_t kMostRanks = 64;
  // Of a kernel that waits for others. So few leave the device to the program's own kernels.
  static constexpr uint32_t kMostBlocks = 32;
  // [r][s]: how often rank s has come to a meeting with rank r; [r][r]: how often r has been at one. 0 at the start.
  uint64_t* cells[kMostRanks] = {};
  uint32_t* tickets = nullptr;  // two, of this rank's device: 0 between kernels
  // Of this rank, in memory of the host: not 0, and it waits for nobody any more. A kernel that waits for longer than
  // `patience` nanoseconds writes it itself.
  uint64_t* gave_up = nullptr;
  uint64_t patience = 0;
  uint32_t rank = 0, ranks = 0;  // 0 ranks: the kernel is alone
  // So many blocks of each rank find room on its device at the same time: none waits for one that cannot begin.
  uint32_t blocks = kMostBlocks;

  uint64_t grid_for(uint64_t wanted) const { return std::clamp<uint64_t>(wanted, 1, blocks); }
};

// One operation of all ranks, a kernel each. They meet once this rank's input can be read, and where `closes` is set
// again when all are done: nobody then reads or writes memory of another any more.
struct DeviceExchange {
  DeviceMeeting meeting;
  bool closes = false;
  // An input that the others do not reach where it is: the kernel copies it to `stage` before they meet.
  const std::byte* shown = nullptr;
  std::byte* stage = nullptr;
  size_t shown_bytes = 0;
  // Stages have two halves of so many bytes, used in turn. The kernel counts the turns, so that a captured graph can be
  // replayed: what it is given as `stage` and as sources are the first halves. 0: sources are where they are.
  size_t half = 0;
};

struct DeviceCopy {
  std::byte* to;
  const std::byte* from;
  size_t bytes;
};

// One rank's share in a collective on arrays that peers do not reach: what it sends to each rank, itself included, and
// where it puts what it receives from each.
struct DeviceRouting {
  struct Piece {
    std::byte* data = nullptr;
    size_t bytes = 0;
  };
  Piece sent[DeviceMeeting::kMostRanks] = {}, received[DeviceMeeting::kMostRanks] = {};
  size_t longest = 0;  // bytes, of the pieces of all ranks

  // With sources, a rank reduces what so many ranks send to it, from rank `first` on and around, and sends the result
  // on to the ranks whose bits are set in `receivers`. Those results are what is received.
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
  // What a rank sends to itself goes here. That is its inbox, unless the inboxes are host memory: then this is the like
  // of one on its device, and a result is written only to the next rank's inbox, where all other receivers read it.
  std::byte* own = nullptr;
  size_t slot = 0;
  uint32_t first_step = 0, end_step = 0;
  bool meets = true;  // false: a kernel has one step, and the hosts meet before and after it

  // Until the last segment is where it belongs.
  uint32_t steps() const { return uint32_t((routing.longest + slot - 1) / slot) + (routing.sources ? 2 : 1); }
};

}  // namespace pycoll

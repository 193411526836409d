// The layout of a node's segment. See docs/internals/wire.md.
//
// Up to kFewRanks every ordered pair of ranks has a ring for each traffic class. With more, a channel has only its
// counters and a few lines, and each rank has pools of rings that it lends to the channels it is writing to. Pages that
// are never touched cost nothing.
#pragma once
#include <array>

#include "transport/shm/control_block.h"
#include "transport/transport.h"

namespace pycoll::shm {

// The size of a bounce buffer. It is a ring, so what is written next was read so long ago that no second-level cache
// holds it. Writing lines that the reader still has takes twice as long.
inline constexpr size_t kBounceBytes = 2 << 20;
// The largest allocation. Three in a row cannot overlap, of which one may be a probe's without a barrier of its own.
inline constexpr size_t kAllocationMost = kBounceBytes / 4;
// Short inputs use a small ring after the long one, in which thousands of calls would each touch a new page.
inline constexpr size_t kShortMost = 4 << 10, kShortRing = 32 << 10, kBounceStride = kBounceBytes + kShortRing;

// The size of a channel's ring. All survivors' messages must fit, since their sender may have ended when they are read.
inline constexpr size_t kRingBytes = 256 << 10;
// The sizes of a channel in a large group. Its own ring lets a message move even when all pooled rings are in use.
inline constexpr size_t kPackedCounters = 4 * kLine, kOwnRing = 8 * kLine;

// The flags that a probe exchanges between rank 0 and one other rank.
struct ProbeFlags {
  alignas(kLine) std::atomic<uint32_t> there;
  alignas(kLine) std::atomic<uint32_t> back;
  std::atomic<bool> farthest;    // written by rank 0: this rank is the farthest
  std::atomic<uint32_t> chosen;  // rank 0's count of probes, followed by its latest choices
  std::atomic<uint64_t> memory;  // address of a word in the rank's private memory that holds this address
};

// The byte offsets of a segment's parts. The control block is at 0.
struct SegmentLayout {
  struct Pool {
    size_t offset, rings, ring_bytes;  // the offset is that among a rank's pools
  };

  explicit SegmentLayout(int size);
  size_t channel(int from, int to, Traffic traffic) const;

  size_t ranks, arrivals, flags, bounce, channels, bytes;
  // These exist only in large groups.
  size_t tree = 0, doorbells = 0, short_places = 0, pools = 0, pool_stride = 0;
  std::array<std::array<Pool, 2>, kTraffics> pools_of{};  // by traffic class, the longer rings first
};

}  // namespace pycoll::shm

// What lies where in a node's segment. See docs/wire.md.
//
// Up to kFewRanks every ordered pair of ranks has a ring for each traffic class. With more, a channel has only its
// counters and a few lines, and each rank has pools of rings that it lends to the channels it is writing to. Pages that
// are never touched cost nothing.
#pragma once
#include <array>

#include "transport/shm/control_block.h"
#include "transport/transport.h"

namespace pycoll::shm {

// A bounce buffer is a ring: what is written next was read so long ago that no second-level cache holds it. Writing
// lines that the reader still has takes twice as long.
inline constexpr size_t kBounceBytes = 2 << 20;
// Of three allocations in turn (one of them a probe's, which has no barrier of its own) none reaches into another.
inline constexpr size_t kAllocationMost = kBounceBytes / 4;
// Short inputs have a small ring behind that one: in the long one, thousands of calls would each touch a new page.
inline constexpr size_t kShortMost = 4 << 10, kShortRing = 32 << 10, kBounceStride = kBounceBytes + kShortRing;

// Survivors' messages all have room in one: a rank may have ended when another one reads what it had said.
inline constexpr size_t kRingBytes = 256 << 10;
// Of a channel among many. Its own ring lets a message move when all rings of the pools hold messages for others.
inline constexpr size_t kPackedCounters = 4 * kLine, kOwnRing = 8 * kLine;

// Flags of a probe, a rank's two: from rank 0 to it, and back.
struct ProbeFlags {
  alignas(kLine) std::atomic<uint32_t> there;
  alignas(kLine) std::atomic<uint32_t> back;
  std::atomic<bool> farthest;    // written by rank 0: this one is
  std::atomic<uint32_t> chosen;  // of rank 0: how many probes there were, and behind it what it chose after the last
  std::atomic<uint64_t> memory;  // address of a word in the rank's private memory that holds this address
};

// Offsets in bytes. The control block is at 0.
struct SegmentLayout {
  struct Pool {
    size_t offset, rings, ring_bytes;  // the offset is that among a rank's pools
  };

  explicit SegmentLayout(int size);
  size_t channel(int from, int to, Traffic traffic) const;

  size_t ranks, arrivals, flags, bounce, channels, bytes;
  // Only with many ranks.
  size_t tree = 0, doorbells = 0, short_places = 0, pools = 0, pool_stride = 0;
  std::array<std::array<Pool, 2>, kTraffics> pools_of{};  // of each traffic class, the one with longer rings first
};

}  // namespace pycoll::shm

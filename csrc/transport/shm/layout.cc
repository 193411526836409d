#include "transport/shm/layout.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "transport/shm/channel.h"
#include "transport/shm/combining_tree.h"
#include "transport/shm/doorbell.h"

namespace pycoll::shm {
namespace {

// The number of long rings, which is enough for the partners of an algorithm with log P steps.
constexpr size_t kLongRings = 32;
// Bytes of the shorter rings for all further peers. Users count on it that a short send returns without its receiver.
constexpr size_t kFurtherBytes = 2 << 20, kFurtherBytesOfUsers = 8 << 20, kShortestRing = 16 << 10;

constexpr size_t whole_pages(size_t bytes) {
  return (bytes + 4095) / 4096 * 4096;
}

}  // namespace

SegmentLayout::SegmentLayout(int size) : ranks(size_t(size)), bytes(whole_pages(ControlBlock::bytes(size))) {
  const auto append = [this](size_t more) { return std::exchange(bytes, bytes + whole_pages(more)); };
  arrivals = append((2 * sizeof(Arrival) + sizeof(ProbeFlags)) * ranks);
  flags = arrivals + 2 * sizeof(Arrival) * ranks;
  if (size <= kFewRanks) {
    bounce = append(kBounceStride * ranks);
    channels = append(kTraffics * ranks * ranks * Channel::bytes_of(kRingBytes));
    return;
  }
  tree = append(CombiningTree::bytes(size));
  doorbells = append(Doorbell::bytes(kTraffics * ranks) * ranks);
  // The common buffer counts as that of one more rank.
  short_places = append(2 * kShortMost * (ranks + 1));
  bounce = append(kBounceStride * (ranks + 1));
  channels = append(kTraffics * ranks * ranks * (kPackedCounters + kOwnRing));
  for (size_t traffic = 0; traffic < kTraffics; ++traffic) {
    const size_t first = std::min(ranks, kLongRings), further = ranks - first;
    const size_t budget = Traffic(traffic) == Traffic::p2p ? kFurtherBytesOfUsers : kFurtherBytes;
    const size_t ring = std::clamp(std::bit_floor(budget / std::max<size_t>(further, 1)), kShortestRing, kRingBytes);
    pools_of[traffic] = {Pool{0, first, kRingBytes}, Pool{0, std::min(further, budget / ring), ring}};
    for (Pool& pool : pools_of[traffic])
      pool.offset = std::exchange(pool_stride, pool_stride + pool.rings * pool.ring_bytes);
  }
  pools = append(pool_stride * ranks);
}

size_t SegmentLayout::channel(int from, int to, Traffic traffic) const {
  const size_t index = (size_t(traffic) * ranks + size_t(from)) * ranks + size_t(to);
  return channels + index * (ranks <= kFewRanks ? Channel::bytes_of(kRingBytes) : kPackedCounters + kOwnRing);
}

}  // namespace pycoll::shm

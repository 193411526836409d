// What the kernels of elias.h on a device share. A block of threads takes a block of elements.
//
// For arithmetic and global memory, a thread holds the packs of pack.h. For the bits of a record it takes 16
// neighbouring symbols, which pass through shared memory. A mask marks those that are in a level's list, and a scan
// over the threads tells each where its bits of the level's two planes are.
#pragma once
#include "kernels/device/tile_encode_body.h"
#include "kernels/elias.h"
#include "kernels/elias_rule.h"

namespace pycoll::kernels::device {
namespace {

inline constexpr uint32_t kNeighbours = EliasLayout::kBlock / kThreads;
static_assert(EliasLayout::kBlock == kTile && kPack == 4, "a pack is a group of the bitmap");

// A block's symbols, each of which is 2 * magnitude + sign.
union alignas(16) EliasSymbols {
  uint16_t of[kTile];
  uint32_t pairs[kTile / 2];  // The first symbol of a pair is its lower half.
};

// A record in shared memory, followed by zeros.
struct EliasWords {
  uint32_t of[EliasLayout::kMostWords + 2];
};

// Reductions over a block. Each has one barrier, since they take two places in shared memory in turn. So a kernel must
// use a single object for all of them. Sums must stay below 2^30.
class BlockReductions {
 public:
  // The sums over the earlier threads and over all.
  struct Prefix {
    uint32_t before, total;
  };

  template <class C>
  PYCOLL_DEVICE uint32_t max(C& on, uint32_t value) {
    return on.max(of_warps(on, on.max(value)));
  }
  template <class C>
  PYCOLL_DEVICE uint32_t sum(C& on, uint32_t value) {
    return total_of(on, of_warps(on, on.sum(value)));
  }
  template <class C>
  PYCOLL_DEVICE Prefix prefix(C& on, uint32_t value) {
    const uint32_t in_warp = on.scan(value), of_warp = of_warps(on, in_warp);
    return {on.sum(lane(on) < warp(on) ? of_warp : 0) + in_warp - value, total_of(on, of_warp)};
  }

 private:
  template <class C>
  PYCOLL_DEVICE static uint32_t total_of(C& on, uint32_t of_warp) {
    return on.sum(of_warp) / (kWarp / kWarps);
  }
  // Returns to lane w the value of the last lane of warp w. Further lanes repeat those.
  template <class C>
  PYCOLL_DEVICE uint32_t of_warps(C& on, uint32_t value) {
    WarpTotals& totals = on.template shared<WarpTotals[2]>()[turn_ ^= 1];
    if (lane(on) == kWarp - 1) totals.of[warp(on)] = value;
    on.sync();
    return totals.of[lane(on) % kWarps];
  }

  uint32_t turn_ = 0;
};

}  // namespace
}  // namespace pycoll::kernels::device

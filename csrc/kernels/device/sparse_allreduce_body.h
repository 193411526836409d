// The steps of algo/compressed/sparse.cc that work on entries, for a device that has every rank's selection.
#pragma once
#include "kernels/balance_rule.h"
#include "kernels/device/entry_list_body.h"
#include "kernels/device/topk_body.h"

namespace pycoll::kernels::device {
namespace {

// Copies a list without the zeros that fill up a selection. A block takes one tile of entries.
struct DropZeros {
  // The kernel's counters, which must be zero before it.
  struct State {
    uint32_t next, non_finite;
  };
  EntryList from, to;
  State* state;
  uint64_t* status;  // one for each block, zero before

  uint64_t blocks() const { return (from.room() + kTile - 1) / kTile; }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const TileElements held(on, next_tile(on, &state->next), {from.value(), from.size()});
    const SelectionOutput nonzero{{0, 0}, status, to.entries(), to.chunk.entries};
    const Taken taken =
        write_wanted(on, nonzero, held, [&](uint32_t r, uint32_t c) { return from.index()[held.row(r) + c]; });
    bool finite = true;
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) finite = finite && is_finite(held.x[i / kPack][i % kPack]);
    if (!finite) on.add(&state->non_finite, 1u);
    if (held.tile == on.blocks() - 1 && on.thread() == 0) *to.head() = taken.upto.certain;
  }
};

// Finds the bounds of algo/compressed/balance.h, in one block. A warp takes a bound, and each lane counts one rank's
// entries.
struct BalanceLists {
  Chunks lists;
  uint32_t* bounds;  // one more than the ranks

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    Cuts& cuts = on.template shared<Cuts>();
    const uint32_t ranks = uint32_t(lists.size), count = lists.of[0].count;
    const uint64_t total = below(on, count);
    if (on.thread() < ranks) cuts.of[on.thread()] = {0, count, false};
    bool open = true;
    for (uint32_t bins = first_balance_bins(lists.of[0].entries); open; bins = kLaterBalanceBins) {
      on.sync();
      for (uint32_t c = 1 + warp(on); c < ranks; c += kWarps) {
        Cut cut = narrow(on, cuts.of[c], bins, total * c / ranks);
        const uint64_t before = below(on, cut.begin);
        cut.open = is_unbalanced(cut.end - cut.begin, below(on, cut.end) - before, total / ranks);
        if (lane(on) == 0) cuts.of[c] = cut;
      }
      on.sync();
      open = false;
      for (uint32_t c = 1; c < ranks; ++c) open |= cuts.of[c].open;
    }
    if (on.thread() <= ranks) bounds[on.thread()] = on.thread() < ranks ? cuts.of[on.thread()].begin : count;
  }

 private:
  // The range [begin, end) in which a bound lies.
  struct Cut {
    uint32_t begin, end;
    bool open;
  };
  struct Cuts {
    Cut of[Chunks::kMost];
  };

  // Counts the entries of all ranks before `bound`. They are summed in two halves, because they may exceed 32 bits.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE uint64_t below(C& on, uint32_t bound) const {
    const uint32_t own = lane(on) < lists.size ? EntryList{lists.of[lane(on)]}.below(bound) : 0;
    const uint64_t high = on.sum(own >> 16);
    return (high << 16) + on.sum(own & 0xffff);
  }
  // Returns the last bin of the cut that has at most `wanted` entries before it.
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE Cut narrow(C& on, Cut cut, uint32_t bins, uint64_t wanted) const {
    const uint32_t base = (cut.end - cut.begin) / bins, extra = (cut.end - cut.begin) % bins;
    const auto begin_of = [&](uint32_t bin) { return cut.begin + bin * base + (bin < extra ? bin : extra); };
    uint32_t low = 0, high = bins;
    while (high - low > 1) {
      const uint32_t middle = (low + high) / 2;
      if (below(on, begin_of(middle)) <= wanted) {
        low = middle;
      } else {
        high = middle;
      }
    }
    return {begin_of(low), begin_of(high), false};
  }
};

// Divides the sums that an owner has selected, and clears them in its array.
struct TakeSums {
  EntryList list;
  float* sums;
  int divisor;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share(on, list.size(), [&](uint64_t e) {
      list.value()[e] = canonical(list.value()[e] / float(divisor));
      sums[list.index()[e]] = 0;
    });
  }
};

// Adds the finite sums in [bounds[0], bounds[1]) to the residual.
struct KeepSums {
  const float* sums;
  const uint32_t* bounds;
  float* residual;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint32_t begin = bounds[0], end = bounds[1];
    share(on, begin < end ? end - begin : 0,
          [&](uint64_t i) { residual[begin + i] += is_finite(sums[begin + i]) ? sums[begin + i] : 0; });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

// Selects the largest magnitudes of a tile that a block holds in registers. Zeros are never selected, so those that pad
// a short tile need no special case.
#pragma once
#include "kernels/device/histogram.h"
#include "kernels/device/tile_values.h"

namespace pycoll::kernels::device {
namespace {

// A selection threshold: magnitudes above `size` are selected, and the first `wanted` of the `equal` ones that have it.
struct TileThreshold {
  uint32_t size, wanted, equal;
};

// Shared memory of find_threshold.
struct ThresholdSearch {
  uint32_t bins[kBins + kBins / kWarp];
  uint32_t candidates[kThreads], listed;
  TileThreshold found;

  // Returns a digit's bin. The padding puts the bins that a warp reads together into different banks.
  PYCOLL_DEVICE uint32_t& bin(uint32_t digit) { return bins[digit + digit / kWarp]; }
};

// Extends the prefix by the digit of the `wanted`-th largest magnitude that has it. Returns zeros if too few have it.
template <class C>
PYCOLL_DEVICE TileThreshold next_digit(C& on, ThresholdSearch& search, const Packs<float>& x, Digit digit,
                                       uint32_t wanted) {
  constexpr uint32_t each = kBins / kThreads;
  uint32_t top = kBins - 1 - on.thread() * each, own = 0;
  for (uint32_t d = 0; d < each; ++d) search.bin(top - d) = 0;
  on.sync();
  if (on.thread() == 0) search.found = {}, search.listed = 0;
  for_held(on, x, [&](float value, uint32_t) {
    const uint32_t size = magnitude_bits(value);
    if (size && digit.has(size)) on.add(&search.bin(digit.of(size)), 1);
  });
  on.sync();
  for (uint32_t d = 0; d < each; ++d) own += search.bin(top - d);
  uint32_t above = scan_block(on, own) - own;
  if (above < wanted && wanted <= above + own) {
    while (above + search.bin(top) < wanted) above += search.bin(top--);
    search.found = {digit.upto(top), wanted - above, search.bin(top)};
  }
  on.sync();
  return search.found;
}

// Finishes a search that has found the bits from `shift` up: each remaining candidate gets a thread, which ranks it.
template <class C>
PYCOLL_DEVICE TileThreshold rank_candidates(C& on, ThresholdSearch& search, const Packs<float>& x, TileThreshold prefix,
                                            uint32_t shift) {
  for_held(on, x, [&](float value, uint32_t) {
    const uint32_t size = magnitude_bits(value);
    if (size && size >> shift == prefix.size) search.candidates[on.add(&search.listed, 1)] = size;
  });
  on.sync();
  if (on.thread() < prefix.equal) {
    const uint32_t size = search.candidates[on.thread()];
    uint32_t above = 0, equal = 0;
    for (uint32_t i = 0; i < prefix.equal; ++i)
      above += search.candidates[i] > size, equal += search.candidates[i] == size;
    // Of equal candidates, only the first to arrive writes.
    if (above < prefix.wanted && prefix.wanted <= above + equal && on.add(&search.listed, 1) == prefix.equal)
      search.found = {size, prefix.wanted - above, equal};
  }
  on.sync();
  return search.found;
}

// A radix select that stops once few candidates remain, which is usually after one histogram.
template <class C>
PYCOLL_DEVICE TileThreshold find_threshold(C& on, ThresholdSearch& search, const Packs<float>& x, uint32_t entries) {
  TileThreshold found{0, entries, 0};
  PYCOLL_NO_UNROLL
  for (Digit digit{0, 20, 11};; digit = {found.size, digit.shift - 10, 10}) {
    found = next_digit(on, search, x, digit, found.wanted);
    if (found.equal == 0 || digit.shift == 0) return found;
    if (found.equal <= kThreads / 2) return rank_candidates(on, search, x, found, digit.shift);
  }
}

// Numbers the elements for which chosen(value, position) holds in order of position, and calls body(value, position,
// number) for each, after a barrier. Returns their count. The block must pass another barrier before the next call.
template <class C, class Chosen, class Body>
PYCOLL_DEVICE uint32_t enumerate_chosen(C& on, const Packs<float>& x, const Chosen& chosen, const Body& body) {
  WarpTotals& totals = on.template shared<WarpTotals>();
  const auto first = uint32_t(first_element(on, 0));
  uint32_t own = 0;  // Each row is counted in one byte, so that one scan serves all rows.
  for_held(on, x, [&](float value, uint32_t i) { own += uint32_t(chosen(value, i)) << (i - first) / kRow * 8; });
  const uint32_t below = on.scan(own) - own, rows = on.sum(own);
  if (lane(on) == 0) totals.of[warp(on)] = (rows & 255) + (rows >> 8 & 255) + (rows >> 16 & 255) + (rows >> 24);
  on.sync();
  uint32_t before = 0, count = 0;
  for (uint32_t w = 0; w < kWarps; ++w) count += totals.of[w], before += w < warp(on) ? totals.of[w] : 0;
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    uint32_t number = before + (below >> 8 * r & 255);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c)
      if (const uint32_t i = first + r * kRow + c; chosen(x[r][c], i)) body(x[r][c], i, number++);
    before += rows >> 8 * r & 255;
  }
  return count;
}

// Shared memory of select_entries.
struct TileEntries {
  union {
    ThresholdSearch search;
    float values[kMostTile];
  };
  uint16_t positions[kMostTile];
  uint32_t ties_end;
};

// Lists up to `most` entries in order of position, and returns their count after a barrier.
template <class C>
PYCOLL_DEVICE uint32_t select_entries(C& on, TileEntries& to, const Packs<float>& x, uint32_t most) {
  const TileThreshold threshold = find_threshold(on, to.search, x, most);
  uint32_t ties_end = threshold.wanted ? kMostTile : 0;  // Ties are selected below this position.
  if (threshold.wanted < threshold.equal) {
    const auto ties = [&](float value, uint32_t) { return magnitude_bits(value) == threshold.size; };
    enumerate_chosen(on, x, ties, [&](float, uint32_t i, uint32_t tie) {
      if (tie == threshold.wanted) to.ties_end = i;
    });
    on.sync();
    ties_end = to.ties_end;
  }
  const auto selected = [&](float value, uint32_t i) {
    return magnitude_bits(value) + (i < ties_end) > threshold.size;
  };
  const uint32_t count = enumerate_chosen(on, x, selected, [&](float value, uint32_t i, uint32_t entry) {
    to.values[entry] = value, to.positions[entry] = uint16_t(i);
  });
  on.sync();
  return count;
}

}  // namespace
}  // namespace pycoll::kernels::device

// Checking and decoding of tiles.h on a device. Decoders of collectives do not wait for the check, so whatever a
// payload says, they stay within it and within their array.
#pragma once
#include "kernels/device/share.h"
#include "kernels/device/sinks.h"
#include "kernels/device/tile_values.h"
#include "kernels/quantize.h"

namespace pycoll::kernels::device {
namespace {

struct Records {
  TileLayout layout;
  const std::byte* payload;

  PYCOLL_DEVICE TileRecord record(uint64_t t) const { return t < layout.whole_tiles ? layout.whole : layout.last; }
  PYCOLL_DEVICE const std::byte* bits(uint64_t t) const { return payload + t * layout.whole.bytes; }
};

PYCOLL_DEVICE uint32_t low_bits_of(const TileRecord& record, const std::byte* bits, uint32_t entry) {
  uint32_t low = 0;
  for (uint32_t bit = 0; bit < record.low_bits; ++bit)
    low |= record_bits(bits, record.lows + bit * record.entries + entry, 1) << bit;
  return low;
}

// Calls body(entry, mark) for each of this thread's marks that is set, after a sync() of the block.
template <class C, class Body>
PYCOLL_DEVICE void for_marks(C& on, const TileRecord& record, const std::byte* bits, const Body& body) {
  const uint32_t first = on.thread() * kOwned, left = first < record.mark_bits ? record.mark_bits - first : 0;
  const uint32_t marks = left ? record_bits(bits, record.marks + first, left < kOwned ? left : kOwned) : 0;
  uint32_t own = 0;
  for (uint32_t rest = marks; rest; rest &= rest - 1) ++own;
  uint32_t entry = scan_block(on, own) - own;
  for (uint32_t m = 0; marks >> m; ++m)
    if (marks >> m & 1) body(entry++, first + m);
}

PYCOLL_DEVICE uint32_t position_of(const TileRecord& record, const std::byte* bits, uint32_t entry, uint32_t mark) {
  return record.low_bits ? (mark - entry) << record.low_bits | low_bits_of(record, bits, entry) : mark;
}

// Counts the faults that check_tiles() looks for.
struct CheckTiles {
  Records from;
  uint32_t* faults;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const TileLayout& layout = from.layout;
    share(on, layout.whole.values ? layout.tiles() : 0, [&](uint64_t t) {
      if (!is_record_start(record_bits(from.bits(t), 0, 32), layout.whole.width)) on.add(faults, 1);
    });
    for (uint64_t t = on.block(); layout.whole.mark_bits && t < layout.tiles(); t += on.blocks()) {
      const TileRecord record = from.record(t);
      const std::byte* const bits = from.bits(t);
      for_marks(on, record, bits, [&](uint32_t entry, uint32_t mark) {
        bool right = entry < record.entries && position_of(record, bits, entry, mark) < record.length;
        // Only entries whose marks are neighbours have the same high bits.
        if (right && record.low_bits && mark > 0 && record_bits(bits, record.marks + mark - 1, 1))
          right = low_bits_of(record, bits, entry - 1) < low_bits_of(record, bits, entry);
        if (!right) on.add(faults, 1);
      });
    }
  }
};

// After CheckTiles: where it found faults, `verdict` becomes `source` + 1 if it was 0.
struct NoteFaults {
  const uint32_t* faults;
  uint32_t* verdict;
  uint32_t source;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (on.thread() == 0 && *faults && *verdict == 0) *verdict = source + 1;
  }
};

struct DecodeTiles {
  Records from;
  float* out;
  Store store;

  PYCOLL_DEVICE void take(uint64_t i, float x) const {
    store == Store::into ? Into::take(out[i], x) : Add::take(out[i], x);
  }

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const TileLayout& layout = from.layout;
    const uint32_t tile = layout.whole.length;
    if (layout.whole.mark_bits == 0) {
      share(on, layout.entries(),
            [&](uint64_t i) { take(i, entry_value(from.record(i / tile), from.bits(i / tile), uint32_t(i % tile))); });
      return;
    }
    for (uint64_t t = on.block(); t < layout.tiles(); t += on.blocks()) {
      const TileRecord record = from.record(t);
      const std::byte* const bits = from.bits(t);
      for (uint32_t i = on.thread(); store == Store::into && i < record.length; i += kThreads) out[t * tile + i] = 0;
      for_marks(on, record, bits, [&](uint32_t entry, uint32_t mark) {
        const uint32_t position = entry < record.entries ? position_of(record, bits, entry, mark) : record.length;
        if (position < record.length) take(t * tile + position, entry_value(record, bits, entry));
      });
    }
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

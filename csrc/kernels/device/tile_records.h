// Reading records of tiles.h on a device. Those with positions start at any byte and are read bit by bit, so a block
// first copies them to shared memory.
#pragma once
#include "kernels/device/tile_values.h"

namespace pycoll::kernels::device {
namespace {

struct RecordBits {
  const uint32_t* words;
  uint32_t origin;  // the bit of `words` at which the record starts

  PYCOLL_DEVICE uint32_t bit(uint32_t at) const { return words[(origin + at) / 32] >> (origin + at) % 32 & 1; }
  // Reads 1 to 32 bits, and touches no word that holds none of them.
  PYCOLL_DEVICE uint32_t field(uint32_t first, uint32_t count) const {
    const uint32_t at = origin + first;
    const uint64_t both = uint64_t(words[(at + count - 1) / 32]) << 32 | words[at / 32];
    return uint32_t(both >> at % 32) & ~0u >> (32 - count);
  }
};

inline constexpr uint32_t kPackBytes = kPack * sizeof(uint32_t);

// Returns the number of aligned vectors that cover a record, wherever it starts.
PYCOLL_ANYWHERE constexpr uint32_t vectors_of(const TileRecord& record) {
  return (record.bytes + 2 * kPackBytes - 2) / kPackBytes;
}

// Shared memory for the longest record, or for several shorter ones.
struct StagedRecords {
  static constexpr uint32_t kVectors = vectors_of(record_of({kMostTile, kMostTile, 32}, kMostTile));
  uint32_t words[kVectors * kPack];
};

// A reader of record t of a payload.
class RecordSource {
 public:
  PYCOLL_DEVICE RecordSource(const TileLayout& layout, const std::byte* payload, uint64_t t)
      : payload_(payload), bytes_(layout.record_bytes()), offset_(t * layout.whole.bytes) {}

  // Copies one of the vectors that cover the record. Bytes outside the payload are not read.
  PYCOLL_DEVICE void copy(uint32_t vector, uint32_t* to) const {
    const uint64_t at = offset_ - misalignment() + vector * kPackBytes;  // wraps around before the payload
    uint32_t words[kPack] = {};
    if (at < bytes_ && at + kPackBytes <= bytes_) {
      load_pack(words, reinterpret_cast<const uint32_t*>(payload_ + at));
    } else {
      PYCOLL_UNROLL
      for (uint32_t b = 0; b < kPackBytes; ++b)
        if (at + b < bytes_) words[b / 4] |= uint32_t(payload_[at + b]) << b % 4 * 8;
    }
    PYCOLL_UNROLL
    for (uint32_t w = 0; w < kPack; ++w) to[vector * kPack + w] = words[w];
  }
  PYCOLL_DEVICE RecordBits bits_in(const uint32_t* copied) const { return {copied, 8 * misalignment()}; }

 private:
  PYCOLL_DEVICE uint32_t misalignment() const {
    return uint32_t((reinterpret_cast<uintptr_t>(payload_) + offset_) % kPackBytes);
  }

  const std::byte* payload_;
  uint64_t bytes_, offset_;
};

// Copies record t to shared memory with the whole block, and passes a barrier.
template <class C>
PYCOLL_DEVICE RecordBits stage_record(C& on, const TileLayout& layout, const std::byte* payload, uint64_t t) {
  uint32_t* const words = on.template shared<StagedRecords>().words;
  const RecordSource source(layout, payload, t);
  PYCOLL_NO_UNROLL
  for (uint32_t v = on.thread(); v < vectors_of(record_at(layout, t)); v += kThreads) source.copy(v, words);
  on.sync();
  return source.bits_in(words);
}

// Calls body(entry, mark) for each mark that is set. Each mark has a thread, and each warp counts the earlier marks
// itself, so there is no barrier.
template <class C, class Body>
PYCOLL_DEVICE void for_marks(C& on, const TileRecord& record, RecordBits bits, const Body& body) {
  uint32_t before = 0;
  PYCOLL_NO_UNROLL
  for (uint32_t first = warp(on) * kWarp; first < record.mark_bits; first += kThreads) {
    const uint32_t back = (lane(on) + 1) * kWarp, left = record.mark_bits - first;
    before += on.sum(back <= first && back <= kThreads ? bits_of(bits.field(record.marks + first - back, kWarp)) : 0);
    const uint32_t marks = bits.field(record.marks + first, left < kWarp ? left : kWarp);
    if (marks >> lane(on) & 1) body(before + bits_of(marks & lanes_below(on)), first + lane(on));
  }
}

// Returns an entry's position. It is record.length or more if the record has no room for the entry, or places it
// outside the tile.
PYCOLL_DEVICE uint32_t position_of(const TileRecord& record, RecordBits bits, uint32_t entry, uint32_t mark) {
  if (entry >= record.entries) return record.length;
  uint32_t position = record.low_bits ? mark - entry : mark;
  PYCOLL_NO_UNROLL
  for (uint32_t b = record.low_bits; b-- > 0;)
    position = position << 1 | bits.bit(record.lows + b * record.entries + entry);
  return position;
}

// Calls body(position, value) for each entry that lies within the tile.
template <class C, class Body>
PYCOLL_DEVICE void for_record_entries(C& on, const TileRecord& record, RecordBits bits, const Body& body) {
  const ValueCoder coder{record.width, record.values ? bits.field(0, 32) : 0, 0};
  for_marks(on, record, bits, [&](uint32_t entry, uint32_t mark) {
    const uint32_t position = position_of(record, bits, entry, mark), sign = record.values + entry;
    if (position >= record.length) return;
    body(position, coder.value(record.width == 2 ? bits.bit(sign) | bits.bit(sign + record.entries) << 1
                                                 : bits.field(record.values + entry * record.width, record.width)));
  });
}

// Returns a record without positions, which consists of whole words and is read in place.
PYCOLL_DEVICE RecordBits int2_record(const TileLayout& layout, const std::byte* payload, uint64_t t) {
  return {reinterpret_cast<const uint32_t*>(payload + t * layout.whole.bytes), 0};
}

// Calls take(element of x, its decoded value) for a thread's packs, which start at element `first` of such records.
template <class Take>
PYCOLL_DEVICE void read_int2(const TileLayout& layout, const std::byte* payload, uint64_t first, Packs<float>& x,
                             const Take& take) {
  const uint32_t mask = layout.whole.length - 1, left = within_reach(first, elements_of(layout));
  PYCOLL_UNROLL
  for (uint32_t r = 0; r < kRows; ++r) {
    if (r * kRow >= left) continue;
    const uint64_t t = (first + r * kRow) >> bits_of(mask);
    const uint32_t length = record_at(layout, t).length, i = uint32_t(first + r * kRow) & mask;
    const RecordBits bits = int2_record(layout, payload, t);
    const ValueCoder coder{2, bits.words[0], 0};
    const uint32_t signs = bits.words[1 + i / 32] >> i % 32;
    const uint32_t classes = bits.field(32 + length + i, length - i < kPack ? length - i : kPack);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < kPack; ++c) take(x[r][c], coder.value((signs >> c & 1) | (classes >> c & 1) << 1));
  }
}

}  // namespace
}  // namespace pycoll::kernels::device

// The positions of a tile's entries over one instruction set, Isa: a bitmap, or the code of Elias and Fano, whose low
// bits lie in one string for each of them. In an anonymous namespace; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/bit_places.h"
#include "kernels/cpu/grid.h"
#include "kernels/tile_layout.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

// Room for the positions of a tile, and for what whole groups and list_ones() write behind them.
using Positions = uint16_t[kMostTile + 2 * kGroup];

// Writes `count` positions in the Elias-Fano code. Zeros must pad them up to the record's entries and 32 more.
template <class Isa>
void write_elias_fano(const TileRecord& record, const uint16_t* positions, size_t count, BitWriter& writer) {
  using Halves = Vector<int16_t, Isa::width>;
  constexpr size_t lanes = Isa::width / 2;
  const uint32_t low_bits = record.low_bits;
  const auto halves_at = [](const uint16_t* at) { return load<Halves>(bytes_at(at)); };
  // Marks are first set as bytes, since setting bits of one word would make each entry wait for the one before.
  alignas(Halves) int8_t marks[kMostTile];
  alignas(Halves) uint16_t marked[kMostTile / 4];
  memset(marks, 0, record.mark_bits + kGroup);
  Halves index = iota<Halves>();
  for (size_t i = 0; i < count; i += lanes, index += lanes)
    store(bytes_at(marked + i), Halves((halves_at(positions + i) >> low_bits) + index));
  for_places(marked, count, [&](size_t, size_t place) { marks[place] = -1; });
  for (uint32_t bit = 0; bit < low_bits; ++bit) {
    const Halves mask = splat<Halves>(int16_t(1 << bit));
    writer.append_words(record.entries, [&](size_t i) {
      return bits_above<Isa>([&](size_t j) { return halves_at(positions + i + j) & mask; }, 0);
    });
  }
  writer.append_words(record.mark_bits, [&](size_t i) {
    uint32_t bits = 0;
    for (size_t j = 0; j < 32; j += Isa::width)
      bits |= Isa::signs_of_bytes(load<Vector<int8_t, Isa::width>>(bytes_at(marks + i + j))) << j;
    return bits;
  });
}

// The marks of a record, as whole words.
struct Marks {
  uint64_t word[kMostTile / 64];
  const size_t words;

  Marks(const TileRecord& record, const std::byte* bits) : words((record.mark_bits + 63) / 64) {
    for (size_t w = 0, at = record.marks; w < words; ++w, at += 64)
      word[w] = bits_at(bits, at) | uint64_t(bits_at(bits, at + 32)) << 32;
    if (record.mark_bits % 64) word[words - 1] &= (uint64_t(1) << record.mark_bits % 64) - 1;
  }
  size_t ones() const {
    size_t count = 0;
    for (size_t w = 0; w < words; ++w) count += size_t(__builtin_popcountll(word[w]));
    return count;
  }
};

// Decodes the positions of a record that has no more marks than entries, and returns their number.
template <class Isa>
size_t read_positions(const TileRecord& record, const std::byte* bits, const Marks& marks, Positions& positions) {
  using Halves = Vector<uint16_t, Isa::width>;
  constexpr size_t lanes = Isa::width / 2;
  const size_t count = list_ones<Isa>(marks.word, marks.words, record.entries, positions, [] {});
  if (record.low_bits == 0) return count;
  store(bytes_at(positions + count), Halves{});
  const Halves own_bit = splat<Halves>(1) << iota<Halves>();
  const uint32_t entries = record.entries, lows = record.lows;
  Halves index = iota<Halves>();
  for (size_t i = 0; i < count; i += lanes, index += lanes) {
    Halves position = load<Halves>(bytes_at(positions + i)) - index;
    for (uint32_t bit = record.low_bits; bit-- > 0;) {
      const Halves string = splat<Halves>(uint16_t(bits_at(bits, lows + bit * entries + i)));
      position += position - as<Halves>((string & own_bit) == own_bit);
    }
    store(bytes_at(positions + i), position);
  }
  return count;
}

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

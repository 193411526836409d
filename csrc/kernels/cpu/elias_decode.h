// Checking and decoding of elias.h over one instruction set, Isa. The lists of elias_encode.h are rebuilt from the
// last level up.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/elias_encode.h"

namespace pycoll::kernels {
namespace {
namespace elias {

// A parsed record, with the positions of its bit planes.
class Record {
 public:
  // Parses and checks a record. It reads nothing outside the record, whatever that holds.
  EliasFault::Kind parse(const std::byte* record, uint32_t length, uint32_t words) {
    const uint32_t first = load<uint32_t>(record), end = 32 * words, flags = (length + 3) / 4;
    unit = as<float>(first & ~kGrouped), is_grouped = first & kGrouped, levels = 0;
    if (first == 0 || first == kNotFinite) return EliasFault::none;
    if (!(unit >= 0x1p-126f && unit <= 0x1p126f)) return EliasFault::step;
    memcpy(bits, record, 4 * words);
    store(bits + 4 * words, uint64_t(0));
    // A record has at least half a bit for each element, so the flags of the groups are always inside.
    uint32_t at = 32 + (is_grouped ? flags : 0), count = is_grouped ? 4 * ones(32, flags) : length;
    if (at + count > end) return EliasFault::too_long;
    if (is_grouped && length % 4 && ones(at - 1, 1) && ones(at + count - 4 + length % 4, 4 - length % 4))
      return EliasFault::outside;
    // The last plane of one level has a one for each symbol of the next.
    for (uint32_t next; (next = ones(at, count)); count = next) {
      if (levels == kMostLevels) return EliasFault::too_large;
      level[levels++] = {at + count, next};
      at += count + next;
      if (at + next > end) return EliasFault::too_long;
    }
    return EliasFault::none;
  }

  struct Level {
    uint32_t begin, count;
  };
  float unit;
  bool is_grouped;
  uint32_t levels;
  Level level[kMostLevels];
  std::byte bits[4 * EliasLayout::kMostWords + 8];

 private:
  uint32_t ones(uint32_t first, uint32_t count) const {
    uint32_t sum = 0, i = 0;
    for (; i + 56 <= count; i += 56)
      sum += uint32_t(__builtin_popcountll(load<uint64_t>(bits + (first + i) / 8) >> first % 8 << 8));
    const uint64_t rest = load<uint64_t>(bits + (first + i) / 8) >> first % 8;
    return sum + uint32_t(__builtin_popcountll(rest & ((uint64_t(1) << (count - i)) - 1)));
  }
};

// Calls take(i, vector) with the next elements of `list` in the lanes that `marks` marks, and 0 in the others.
template <class Isa>
[[gnu::always_inline]] inline void spread(const uint32_t*& list, uint32_t marks, auto take) {
  using U = BitsOf<Floats<Isa>>;
  constexpr size_t lanes = kLanes<Isa>;
#pragma GCC unroll 8
  for (size_t j = 0; j < kGroup; j += lanes) {
    const uint32_t mask = marks >> j & ((1u << lanes) - 1);
    take(j, Isa::expand(load<U>(bytes_at(list)), mask));
    list += ones_of<lanes>(mask);
  }
}

template <class Isa>
class Decoder {
 public:
  // Decodes one record into `out`, which is padded to a multiple of 32 elements.
  template <class Sink>
  void decode(float* out, uint32_t length, uint32_t words, const std::byte* record) {
    record_.parse(record, length, words);
    if (record_.levels == 0) {
      const F all = record_.unit == record_.unit ? F{} : quiet_nan<F>();
      for (size_t i = 0; i < length; i += lanes) Sink::take(out + i, all);
      return;
    }
    const float unit = record_.unit;
    for (uint32_t level = record_.levels - 1; level > 0; --level) rebuild(level, [](U symbol) { return symbol; });
    rebuild(0, [unit](U symbol) {
      return U(as<U>(value_of(converted<F>(as<Signed<Isa>>(U(symbol >> 1))), unit)) | symbol << 31);
    });
    const uint32_t* values = lists_[0];
    const bool is_grouped = record_.is_grouped;
    for (size_t i = 0, at = 32 + (length + 3) / 4; i < length; i += kGroup) {
      // Memory is idle while lists are rebuilt, so the next block is under way by then.
      for (size_t line = 0; line < kGroup; line += kLineFloats)
        __builtin_prefetch(out + kBlock + i + line, 0, int(Cache::second));
      uint32_t marks = bits_at(record_.bits, is_grouped ? at : 32 + i);
      if (is_grouped) {
        const uint32_t flags = uint32_t(record_.bits[4 + i / kGroup]);
        marks = expand_nibbles(marks, flags);
        at += 4 * ones_of<8>(flags);
      }
      spread<Isa>(values, marks, [&](size_t j, U value) { Sink::take(out + i + j, as<F>(value)); });
    }
  }

 private:
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  static constexpr size_t lanes = kLanes<Isa>;

  // Makes a level's list from that of the next. Bits behind the end of a plane only reach the padding of a list.
  void rebuild(uint32_t level, auto finish) {
    const auto [begin, count] = record_.level[level];
    const uint32_t* rests = lists_[(level + 1) % 2];
    uint32_t* const list = lists_[level % 2];
    for (size_t i = 0; i < count; i += kGroup) {
      const U lowest = splat<U>(bits_at(record_.bits, begin + i));
      spread<Isa>(rests, bits_at(record_.bits, begin + count + i), [&](size_t j, U rest) {
        const U bit = lowest >> (iota<U>() + uint32_t(j)) & 1u;
        store(bytes_at(list + i + j), finish(U((rest > 1u ? rest : splat<U>(1)) << 1 | bit)));
      });
    }
    memset(list + (count + kGroup - 1) / kGroup * kGroup, 0, 2 * kGroup * 4);
  }

  Record record_;
  alignas(64) uint32_t lists_[2][kBlock + 2 * kGroup];
};

template <class Isa>
EliasFault check(const EliasLayout& layout, const std::byte* payload) {
  Record record;
  for (uint64_t block = 0; block < layout.blocks(); ++block) {
    const uint32_t length = layout.length_of(block);
    if (const auto kind = record.parse(payload + 4 * block * layout.words, length, layout.words_for(length)))
      return {kind, block};
  }
  return {};
}

template <class Isa, class Sink>
void decode(const EliasLayout& layout, float* out, const std::byte* payload) {
  Decoder<Isa> decoder;
  const size_t whole = layout.count / kBlock * kBlock;
  for (size_t i = 0; i < whole; i += kBlock, payload += 4 * layout.words)
    decoder.template decode<Sink>(out + i, kBlock, layout.words, payload);
  const uint32_t length = uint32_t(layout.count - whole);
  if (length == 0) return;
  float values[kBlock + kGroup];
  memcpy(values, out + whole, length * 4);
  memset(values + length, 0, kGroup * 4);
  decoder.template decode<Sink>(values, length, layout.words_for(length), payload);
  memcpy(out + whole, values, length * 4);
}

template <class Isa>
constexpr EliasTable table_of() {
  return {encode<Isa>, check<Isa>, decode<Isa, Into>, decode<Isa, Add>};
}

}  // namespace elias
}  // namespace
}  // namespace pycoll::kernels

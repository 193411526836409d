// The loops of lossless_table.h over a set of byte operations, Ops. In an anonymous namespace, as reduce_body.h
// explains.
#pragma once
#include "kernels/cpu/lossless_table.h"
#include "kernels/cpu/vector.h"

namespace pycoll::kernels::lossless {
namespace {

// A table that has, for each byte of unary codes, the zeros before each set bit, the number of set bits, and the zeros
// after the last.
struct UnaryTable {
  uint64_t runs[256]{}, count[256]{}, rest[256]{};
  constexpr UnaryTable() {
    for (unsigned byte = 0; byte < 256; ++byte)
      for (unsigned bit = 0; bit < 8; ++bit) {
        if (byte >> bit & 1) runs[byte] |= rest[byte] << 8 * count[byte]++;
        rest[byte] = byte >> bit & 1 ? 0 : rest[byte] + 1;
      }
  }
};
inline constexpr UnaryTable kUnary;

template <class Ops>
struct Loops {
  using V = typename Ops::V;
  using Mask = typename Ops::Mask;  // It has a bit for each lane.
  static constexpr size_t kLanes = sizeof(V), kVectors = kGroup / kLanes;
  static constexpr size_t kAhead = 4096;  // The processor's own prefetcher stops at the end of a page.
  using V16 = Vector<uint16_t, kLanes>;
  using V32 = Vector<uint32_t, kLanes>;
  using V64 = Vector<uint64_t, kLanes>;

  template <class T = V>
  static T get(const uint8_t* from) {
    return load<T>(reinterpret_cast<const std::byte*>(from));
  }
  static void put(uint8_t* to, auto value) { memcpy(to, &value, sizeof value); }
  static V swap_nibbles(V x) { return x << 4 | x >> 4; }

  // Splits elements into byte planes. Each level separates the even bytes from the odd ones.
  template <size_t width>
  static void split_as(const uint8_t* elements, size_t count, uint8_t* const* planes) {
    for (size_t at = 0; at < count; at += kLanes) {
      V x[width], y[width];
      for (size_t line = 0; line < width * kLanes; line += 64)
        __builtin_prefetch(elements + at * width + line + kAhead, 0, 2);
      for (size_t i = 0; i < width; ++i) x[i] = get(elements + at * width + i * kLanes);
      for (size_t level = 1; level < width; level *= 2) {
        for (size_t i = 0; i < width / 2; ++i) Ops::unzip(x[2 * i], x[2 * i + 1], y[i], y[i + width / 2]);
        for (size_t i = 0; i < width; ++i) x[i] = y[i];
      }
      const V low = x[width - 2], high = x[width - 1];
      x[width - 2] = low + low - V(high > 127);
      x[width - 1] = high + high - V(low > 127);
      for (size_t i = 0; i < width; ++i) put(planes[i] + at, x[i]);
    }
  }

  template <size_t width>
  static void merge_as(const uint8_t* const* planes, size_t count, uint8_t* elements) {
    for (size_t at = 0; at < count; at += kLanes) {
      V x[width], y[width];
      for (size_t i = 0; i < width; ++i) x[i] = get(planes[i] + at);
      const V low = x[width - 2], high = x[width - 1];
      x[width - 2] = (V(V16(low) >> 1) & 127) | (V(V16(high) << 7) & 128);
      x[width - 1] = (V(V16(high) >> 1) & 127) | (V(V16(low) << 7) & 128);
      for (size_t level = 1; level < width; level *= 2) {
        for (size_t i = 0; i < width / 2; ++i) Ops::zip(x[i], x[i + width / 2], y[2 * i], y[2 * i + 1]);
        for (size_t i = 0; i < width; ++i) x[i] = y[i];
      }
      for (size_t i = 0; i < width; ++i) put(elements + at * width + i * kLanes, x[i]);
    }
  }

  static void split(const uint8_t* elements, size_t width, size_t groups, uint8_t* const* planes) {
    (width == 2 ? split_as<2> : width == 4 ? split_as<4> : split_as<8>)(elements, groups * kGroup, planes);
  }
  static void merge(const uint8_t* const* planes, size_t width, size_t groups, uint8_t* elements) {
    (width == 2 ? merge_as<2> : width == 4 ? merge_as<4> : merge_as<8>)(planes, groups * kGroup, elements);
  }

  static size_t drop_zero_groups(uint8_t* plane, size_t groups, uint8_t* bitmap) {
    size_t kept = 0;
    for (size_t group = 0, marks = 0; group < groups; ++group) {
      V any{};
      for (size_t i = 0; i < kVectors; ++i) any |= get(plane + group * kGroup + i * kLanes);
      if (group % 8 == 0) marks = 0;
      if (Ops::top_bits(V(any != 0))) {
        if (kept != group) memcpy(plane + kept * kGroup, plane + group * kGroup, kGroup);
        marks |= 1u << group % 8;
        ++kept;
      }
      bitmap[group / 8] = uint8_t(marks);
    }
    return kept;
  }

  // Converts a group to symbols, and returns the base, which centres the symbols on the mean of the nonzero bytes. So
  // the code follows the scale of each row of a matrix.
  [[gnu::always_inline]] static uint8_t to_symbols(const uint8_t* group, uint8_t model, V* symbols) {
    const auto kept_bits = uint8_t(255 >> model);
    V64 sums{};
    unsigned zeros = 0;
    for (size_t i = 0; i < kVectors; ++i) {
      const V x = get(group + i * kLanes);
      symbols[i] = model == kHighNibble ? swap_nibbles(x) : V(V16(x) >> model) & kept_bits;
      sums += Ops::sum_bytes(symbols[i]);
      zeros += unsigned(__builtin_popcount(Ops::top_bits(V(x == 0))));
    }
    const unsigned sum = Ops::total(sums) + kGroup / 2;
    const auto base =
        uint8_t(model == kHighNibble ? 0 : (zeros ? sum / unsigned(kGroup - zeros) : sum / kGroup) - kSymbols / 2);
    for (size_t i = 0; i < kVectors; ++i) {
      const V offset = symbols[i] - base, escape = V{} + kEscape;
      symbols[i] = offset < escape ? offset : escape;
    }
    return base;
  }

  static void histogram(const uint8_t* plane, size_t groups, uint8_t model, uint32_t* counts) {
    V symbols[kSampled * kVectors];
    size_t vectors = 0;
    // An odd stride does not meet the same columns in every row.
    for (size_t group = 0; group < groups; group += (groups + kSampled - 1) / kSampled | 1, vectors += kVectors)
      to_symbols(plane + group * kGroup, model, symbols + vectors);
    for (uint8_t symbol = 0; symbol < kSymbols; ++symbol) {
      V count{};
      for (size_t i = 0; i < vectors; ++i) count -= V(symbols[i] == symbol);
      counts[symbol] = Ops::total(Ops::sum_bytes(count));
    }
  }

  // Writes the low `bits` bits of a group as bit planes, the highest first.
  [[gnu::always_inline]] static void put_low_bits(const V* x, unsigned bits, uint8_t*& to) {
    for (unsigned shift = 8 - bits; shift < 8; ++shift)
      for (size_t i = 0; i < kVectors; ++i, to += sizeof(Mask)) put(to, Ops::top_bits(V(V16(x[i]) << shift)));
  }
  [[gnu::always_inline]] static void append_low_bits(V* x, unsigned bits, const uint8_t*& from) {
    for (unsigned bit = 0; bit < bits; ++bit)
      for (size_t i = 0; i < kVectors; ++i, from += sizeof(Mask)) x[i] = x[i] + x[i] - Ops::expand(get<Mask>(from));
  }

  // Returns words that have the unary codes of eight quotients in their low seven bytes, and their length in the last.
  static V unary_words(V quotients) {
    const V32 ends = V32(quotients) * 0x01010101u + 0x03020100u, one = V32{} + 1u;
    const V64 codes(
        V64(one << (ends & 255) | one << (ends >> 8 & 255) | one << (ends >> 16 & 255) | one << (ends >> 24)));
    const V64 lengths(V64((ends >> 24) + 1u)), first = lengths & 255;
    return V((codes & 0xffffffff) | codes >> 32 << first | (first + (lengths >> 32)) << 56);
  }

  // Concatenates such words in place, and returns the bytes that they take.
  static size_t pack_words(uint8_t* words, size_t bytes) {
    uint8_t* to = words;
    uint64_t pending = 0, filled = 0;
#pragma GCC unroll 4
    for (const uint8_t* word = words; word < words + bytes; word += 8) {
      pending |= (get<uint64_t>(word) & ~uint64_t{0} >> 8) << filled;
      filled += word[7];
      put(to, pending);
      to += filled / 8;
      pending >>= filled & 56;
      filled &= 7;
    }
    return size_t(to - words) + (filled > 0);
  }

  [[gnu::always_inline]] static void encode_as(uint8_t model, unsigned bits, const uint8_t* plane, size_t groups,
                                               RiceCode& code, Sections<uint8_t> out) {
    uint8_t rank_of[kSymbols];
    for (uint8_t rank = 0; rank < kSymbols; ++rank) rank_of[code.symbol_of_rank[rank]] = rank;
    const uint8_t escape = rank_of[kEscape];
    for (uint8_t& rank : rank_of) rank = rank < kQuotients << bits ? rank : escape;
    const V ranks_table = Ops::table(rank_of);
    size_t escapes = 0;
    for (size_t at = 0; at < groups * kGroup; at += kGroup) {
      V ranks[kVectors], bytes[kVectors];
      const uint8_t base = to_symbols(plane + at, model, ranks);
      if (model != kHighNibble) *out.fixed++ = base;
      uint64_t escaped = 0;
      for (size_t i = 0; i < kVectors; ++i) {
        bytes[i] = get(plane + at + i * kLanes);
        ranks[i] = Ops::look_up(ranks_table, ranks[i]);
        escaped |= uint64_t(Ops::top_bits(V(ranks[i] == escape))) << i * kLanes;
        put(out.unary + at + i * kLanes, unary_words(V(V16(ranks[i]) >> bits) & 15));
      }
      put_low_bits(ranks, bits, out.fixed);
      if (model != kHighNibble) put_low_bits(bytes, model, out.fixed);
      for (; escaped; escaped &= escaped - 1) out.escapes[escapes++] = plane[at + size_t(__builtin_ctzll(escaped))];
    }
    code.unary_bytes = uint16_t(pack_words(out.unary, groups * kGroup));
    code.escapes = uint16_t(escapes);
  }

  // Decodes the unary quotients. No valid byte is zero, so a run of zeros comes from two bytes at most.
  static bool read_quotients(const uint8_t* unary, size_t bytes, uint8_t* quotients, size_t count) {
    uint64_t at = 0, rest = 0;
    const auto read = [&](uint8_t byte) {
      put(quotients + at, kUnary.runs[byte] + rest);
      at += kUnary.count[byte];
      rest = kUnary.rest[byte];
    };
    for (; bytes >= 8 && at < count; bytes -= 8)
      for (size_t i = 0; i < 8; ++i) read(*unary++);
    for (; bytes && at < count; --bytes) read(*unary++);
    return bytes == 0 && at == count;
  }

  [[gnu::always_inline]] static bool decode_as(uint8_t model, unsigned bits, Sections<const uint8_t> in,
                                               const RiceCode& code, size_t groups, uint8_t* plane) {
    const V symbols_table = Ops::table(code.symbol_of_rank);
    const uint8_t* const end = in.escapes + code.escapes;
    for (uint8_t* group = plane; group < plane + groups * kGroup; group += kGroup) {
      const uint8_t base = model == kHighNibble ? 0 : *in.fixed++;
      V x[kVectors];
      for (size_t i = 0; i < kVectors; ++i) x[i] = get(group + i * kLanes);
      append_low_bits(x, bits, in.fixed);
      uint64_t escaped = 0;
      for (size_t i = 0; i < kVectors; ++i) {
        const V symbols = Ops::look_up(symbols_table, x[i] & 15);
        escaped |= uint64_t(Ops::top_bits(V(symbols == kEscape))) << i * kLanes;
        x[i] = model == kHighNibble ? swap_nibbles(symbols) : symbols + base;
      }
      if (model != kHighNibble) append_low_bits(x, model, in.fixed);
      for (size_t i = 0; i < kVectors; ++i) put(group + i * kLanes, x[i]);
      if (__builtin_popcountll(escaped) > end - in.escapes) return false;
      for (; escaped; escaped &= escaped - 1) group[__builtin_ctzll(escaped)] = *in.escapes++;
    }
    return in.escapes == end;
  }

  // Whether the code has the usual parameters of float32 and bfloat16 exponents, which get specialized loops.
  static bool is_usual(const RiceCode& code) { return code.model == 0 && code.remainder_bits == 1; }

  static void encode(const uint8_t* plane, size_t groups, RiceCode& code, Sections<uint8_t> out) {
    if (is_usual(code)) return encode_as(0, 1, plane, groups, code, out);
    encode_as(code.model, code.remainder_bits, plane, groups, code, out);
  }
  static bool decode(Sections<const uint8_t> in, const RiceCode& code, size_t groups, uint8_t* plane) {
    if (!read_quotients(in.unary, code.unary_bytes, plane, groups * kGroup)) return false;
    if (is_usual(code)) return decode_as(0, 1, in, code, groups, plane);
    return decode_as(code.model, code.remainder_bits, in, code, groups, plane);
  }

  static constexpr Table kTable{split, merge, drop_zero_groups, histogram, encode, decode};
};

}  // namespace
}  // namespace pycoll::kernels::lossless

#include "kernels/lossless_plane.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <functional>

#include "kernels/simd.h"

namespace pycoll::kernels::lossless {
namespace {

// The flags in a plane's first byte. A plane of zeros has none.
constexpr uint8_t kStored = 1, kCoded = 2, kHasBitmap = 4;
constexpr uint8_t kMostRemainderBits = 2;
constexpr double kWorthCoding = 7;  // More bits a byte do not repay the time.

size_t fixed_bytes_per_group(const RiceCode& code) {
  return code.remainder_bits * kGroup / 8 + (code.model == kHighNibble ? 0 : 1 + code.model * kGroup / 8);
}

// Finds the shortest code for a sample of the plane.
class CodeSearch {
 public:
  // A few pairs of bytes rule out most models, so that noise costs no histogram.
  CodeSearch(const uint8_t* plane, size_t groups) : plane_(plane), groups_(groups) {
    constexpr size_t kPairs = 32;
    size_t close = 0, short_ones = 0;
    for (size_t i = 0; i < kPairs; ++i) {
      const uint8_t* const pair = plane + i * groups / kPairs * kGroup + 2 * i;
      close += pair[0] && std::abs(pair[0] - pair[1]) <= 32;
      short_ones += (pair[0] & 15) == 0;
    }
    if (3 * short_ones > kPairs) try_model(kHighNibble);
    for (uint8_t shift = 0; 2 * close > kPairs && shift <= kMostShift; ++shift)
      if (try_model(shift) < 0.03) break;
  }

  RiceCode* best() { return bits_ < kWorthCoding ? &best_ : nullptr; }

 private:
  // Returns the share of bytes that have no symbol.
  double try_model(uint8_t model) {
    uint32_t counts[kSymbols], order[kSymbols], all = 0;
    table().histogram(plane_, groups_, model, counts);
    for (uint32_t symbol = 0; symbol < kSymbols; ++symbol) {
      order[symbol] = counts[symbol] << 8 | symbol;
      all += counts[symbol];
    }
    std::sort(order, order + kEscape, std::greater());
    for (uint8_t remainder_bits = 0; remainder_bits <= kMostRemainderBits; ++remainder_bits) {
      RiceCode code{model, remainder_bits, {}, 0, 0};
      const size_t ranks = std::min(kSymbols, kQuotients << remainder_bits);
      size_t escapes = 0, escape_rank = ranks - 1;
      for (size_t i = ranks - 1; i < kSymbols; ++i) escapes += order[i] >> 8;
      while (escape_rank > 0 && order[escape_rank - 1] >> 8 < escapes) --escape_rank;
      size_t variable_bits = 8 * escapes;
      for (size_t rank = 0; rank < kSymbols; ++rank) {
        const size_t entry = rank == escape_rank ? escapes << 8 | kEscape : order[rank - (rank > escape_rank)];
        code.symbol_of_rank[rank] = uint8_t(entry);
        if (rank < ranks) variable_bits += (entry >> 8) * (1 + (rank >> remainder_bits));
      }
      const double bits = double(variable_bits) / all + 8 * double(fixed_bytes_per_group(code)) / kGroup;
      if (bits >= bits_) continue;
      bits_ = bits;
      best_ = code;
    }
    return double(counts[kEscape]) / all;
  }

  const uint8_t* const plane_;
  const size_t groups_;
  RiceCode best_{};
  double bits_ = kWorthCoding;
};

// Returns the end of the output, or null if the groups are better stored.
uint8_t* encode_groups(const uint8_t* plane, size_t groups, uint8_t* out, uint8_t* scratch) {
  CodeSearch search(plane, groups);
  RiceCode* const code = search.best();
  if (!code) return nullptr;
  const Sections<uint8_t> sections{out + sizeof *code, scratch, scratch + kPlaneRoom};
  table().encode(plane, groups, *code, sections);
  const size_t fixed = sizeof *code + groups * fixed_bytes_per_group(*code);
  if (fixed + code->unary_bytes + code->escapes >= groups * kGroup) return nullptr;
  std::memcpy(out, code, sizeof *code);
  return std::copy_n(sections.escapes, code->escapes, std::copy_n(sections.unary, code->unary_bytes, out + fixed));
}

const uint8_t* decode_groups(Reader& in, size_t groups, uint8_t* room) {
  RiceCode code;
  std::memcpy(&code, in.take(sizeof code), sizeof code);
  if (code.model > kHighNibble || code.remainder_bits > kMostRemainderBits) throw Damaged();
  const Sections<const uint8_t> sections{in.take(groups * fixed_bytes_per_group(code)), in.take(code.unary_bytes),
                                         in.take(code.escapes)};
  if (!table().decode(sections, code, groups, room)) throw Damaged();
  return room;
}

}  // namespace

const Table& table() {
  return *(simd_level() >= Simd::avx2 && avx2_table() ? avx2_table() : portable_table());
}

uint8_t* encode_plane(uint8_t* plane, size_t groups, uint8_t* out, uint8_t* scratch) {
  uint8_t& flags = *out++ = 0;
  const size_t kept = table().drop_zero_groups(plane, groups, out);
  if (kept == 0) return out;
  if (kept < groups) {
    flags = kHasBitmap;
    out += (groups + 7) / 8;
  }
  uint8_t* const end = encode_groups(plane, kept, out, scratch);
  flags |= end ? kCoded : kStored;
  return end ? end : std::copy_n(plane, kept * kGroup, out);
}

const uint8_t* decode_plane(Reader& in, size_t groups, uint8_t* room) {
  alignas(kGroup) static constexpr uint8_t kZeros[kPlaneRoom]{};
  const uint8_t flags = *in.take(1);
  if (flags == 0) return kZeros;
  const uint8_t* const bitmap = flags & kHasBitmap ? in.take((groups + 7) / 8) : nullptr;
  const auto is_kept = [&](size_t group) { return bitmap[group / 8] >> group % 8 & 1; };
  size_t kept = groups;
  for (size_t group = 0; bitmap && group < groups; ++group) kept -= !is_kept(group);
  const uint8_t* const packed = flags & kCoded ? decode_groups(in, kept, room) : in.take(kept * kGroup);
  if (!bitmap) return packed;
  for (size_t group = groups; group-- > 0;)
    std::memmove(room + group * kGroup, is_kept(group) ? packed + --kept * kGroup : kZeros, kGroup);
  return room;
}

}  // namespace pycoll::kernels::lossless

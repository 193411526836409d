// The kernels of elias.h on a device. A block of threads takes a block of elements, and each thread 16 neighbours. A
// scan over the threads tells each where its bits of a plane are. Collectives do not check their payloads, so whatever
// a payload says, decoders stay within it and within their array.
#pragma once
#include "kernels/chunk_codec.h"
#include "kernels/device/tile_encode_body.h"
#include "kernels/elias.h"
#include "kernels/elias_rule.h"

namespace pycoll::kernels::device {
namespace {

inline constexpr uint32_t kNeighbours = EliasLayout::kBlock / kThreads;

// Turns the order in which threads access global memory into that of their neighbours. The gaps avoid bank conflicts.
struct EliasValues {
  float padded[EliasLayout::kBlock + kThreads];
  PYCOLL_DEVICE float& operator[](uint32_t i) { return padded[i + i / kNeighbours]; }
};

struct EliasWords {
  uint32_t of[EliasLayout::kMostWords];
};

// The sums over the earlier threads and over all.
struct Prefix {
  uint32_t before, total;
};

template <class C>
PYCOLL_DEVICE Prefix prefix_of(C& on, uint32_t value) {
  WarpTotals& totals = on.template shared<WarpTotals>();
  const uint32_t in_warp = scan_warp(on, value);
  if (lane(on) == kWarp - 1) totals.of[warp(on)] = in_warp;
  on.sync();
  Prefix sums{in_warp - value, 0};
  for (uint32_t w = 0; w < kWarps; ++w) sums.before += w < warp(on) ? totals.of[w] : 0, sums.total += totals.of[w];
  on.sync();
  return sums;
}

// The bits of the groups of four that have a mark.
PYCOLL_DEVICE uint32_t groups_of(uint32_t marks) {
  return bool(marks & 0xf) | bool(marks & 0xf0) << 1 | bool(marks & 0xf00) << 2 | bool(marks & 0xf000) << 3;
}

struct EncodeElias {
  EliasLayout layout;
  const float* in;
  float* residual;  // or null
  uint32_t* payload;
  FeedbackRule rule{};

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    EliasValues& values = on.template shared<EliasValues>();
    uint32_t* const record = on.template shared<EliasWords>().of;
    const uint64_t first = uint64_t(on.block()) * EliasLayout::kBlock;
    const uint32_t length = layout.length_of(on.block()), words = layout.words_for(length);
    Packs<float> owed;
    load(on, first, length, values, owed);
    for (uint32_t w = on.thread(); w < words; w += kThreads) record[w] = 0;
    on.sync();
    float sizes[kNeighbours];
    const uint32_t largest = measure(on, values, sizes);
    const bool is_finite = largest < 0x7f800000, is_sent = is_finite && as<float>(largest) >= elias::kLeastSize;
    if (!is_finite && on.thread() == 0) record[0] = elias::kNotFinite;
    if (is_sent) {
      elias::UnitSearch search(as<float>(largest), length, 32 * (words - 1));
      while (!search.note(bits_with(on, sizes, 1 / search.unit(), length))) continue;
      write(on, record, values, sizes, search.unit(), length);
    }
    on.sync();
    if (residual) {
      for_held(on, owed, [&](float& x, uint32_t i) { x = is_sent ? x - values[i] : is_finite ? x : 0; });
      Floats{residual + first, length}.store(first_element(on, 0), owed);
    }
    for (uint32_t w = on.thread(); w < words; w += kThreads)
      payload[uint64_t(on.block()) * layout.words + w] = record[w];
  }

  // `values` gets what is encoded, and `owed` what is lost unless it is sent.
  template <class C>
  PYCOLL_DEVICE void load(C& on, uint64_t first, uint32_t length, EliasValues& values, Packs<float>& owed) const {
    Packs<float> x;
    Floats{const_cast<float*>(in) + first, length}.load(first_element(on, 0), x);
    if (residual) {
      Floats{residual + first, length}.load(first_element(on, 0), owed);
      bound_residual(on, rule, EliasLayout::kBlock, x, owed);
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) {
        const float fresh = x[i / kPack][i % kPack], kept = owed[i / kPack][i % kPack];
        x[i / kPack][i % kPack] = fresh + rule.feed * kept, owed[i / kPack][i % kPack] = fresh + kept;
      }
    }
    for_held(on, x, [&](float value, uint32_t i) { values[i] = value; });
  }

  // Returns the bits of the block's largest size.
  template <class C>
  PYCOLL_DEVICE static uint32_t measure(C& on, EliasValues& values, float (&sizes)[kNeighbours]) {
    WarpTotals& of_warps = on.template shared<WarpTotals>();
    uint32_t largest = 0;
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j) {
      const uint32_t i = on.thread() * kNeighbours + j;
      const uint32_t bits = as<uint32_t>(values[i] * elias::weight_at(float(i))) & 0x7fffffff;
      sizes[j] = as<float>(bits), largest = bits > largest ? bits : largest;
    }
    largest = on.max(largest);
    if (lane(on) == 0) of_warps.of[warp(on)] = largest;
    on.sync();
    for (const uint32_t bits : of_warps.of) largest = bits > largest ? bits : largest;
    on.sync();
    return largest;
  }

  template <class C>
  PYCOLL_DEVICE uint32_t bits_with(C& on, const float (&sizes)[kNeighbours], float inverse_unit,
                                   uint32_t length) const {
    uint32_t levels = 0, marks = 0;
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j) {
      const float rounded = elias::rounded_up(sizes[j], inverse_unit, elias::rounding_for(layout.words));
      const uint32_t bits = (as<uint32_t>(elias::at_least_half(rounded)) >> 23) - elias::kExponentOfZero;
      levels += bits, marks |= uint32_t(bits > 0) << j;
    }
    const uint32_t both = prefix_of(on, bits_of(groups_of(marks)) << 16 | levels).total;
    return elias::bitmap_bits(length, both >> 16) + 2 * (both & 0xffff);
  }

  // Replaces `values` by what they decode to.
  template <class C>
  PYCOLL_DEVICE void write(C& on, uint32_t* record, EliasValues& values, const float (&sizes)[kNeighbours], float unit,
                           uint32_t length) const {
    uint32_t symbols[kNeighbours], marks = 0;
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j) {
      float& x = values[on.thread() * kNeighbours + j];
      const uint32_t magnitude = uint32_t(elias::rounded_up(sizes[j], 1 / unit, elias::rounding_for(layout.words)));
      const uint32_t sign = as<uint32_t>(x) >> 31;
      x = magnitude ? as<float>(as<uint32_t>(elias::value_of(float(magnitude), unit)) | sign << 31) : 0;
      symbols[j] = 2 * magnitude + sign, marks |= uint32_t(magnitude > 0) << j;
    }
    const Prefix groups = prefix_of(on, bits_of(groups_of(marks)));
    const uint32_t bitmap = elias::bitmap_bits(length, groups.total);
    if (on.thread() == 0) record[0] = as<uint32_t>(unit) | (bitmap < length ? elias::kGrouped : 0);
    if (bitmap < length) {
      put_bits(on, record, 32 + 4 * on.thread(), groups_of(marks));
      uint32_t nibbles = 0;
      for (uint32_t j = kNeighbours; j > 0; j -= 4)
        if (const uint32_t nibble = marks >> (j - 4) & 15) nibbles = nibbles << 4 | nibble;
      put_bits(on, record, 32 + (length + 3) / 4 + 4 * groups.before, nibbles);
    } else {
      put_bits(on, record, 32 + kNeighbours * on.thread(), marks);
    }
    for (uint32_t at = 32 + bitmap;;) {
      uint32_t lowest = 0, more = 0, count = 0;
      PYCOLL_UNROLL
      for (uint32_t& symbol : symbols) {
        if (symbol > 1) lowest |= (symbol & 1) << count, more |= uint32_t(symbol > 3) << count, ++count;
        symbol >>= 1;
      }
      const Prefix level = prefix_of(on, count);
      if (level.total == 0) return;
      put_bits(on, record, at + level.before, lowest);
      put_bits(on, record, at + level.total + level.before, more);
      at += 2 * level.total;
    }
  }
};

// This block's record of a payload.
class EliasRecord {
 public:
  template <class C>
  PYCOLL_DEVICE EliasRecord(C& on, const EliasLayout& layout, const std::byte* payload)
      : words_(reinterpret_cast<const uint32_t*>(payload) + uint64_t(on.block()) * layout.words),
        length_(layout.length_of(on.block())),
        end_(32 * layout.words_for(length_)) {}

  // Fills `values`, between two barriers. Returns false in some thread if check_elias() finds a fault.
  template <class C>
  PYCOLL_DEVICE bool decode(C& on, EliasValues& values) const {
    const uint32_t first = words_[0];
    const float unit = as<float>(first & ~elias::kGrouped);
    uint32_t symbols[kNeighbours] = {};
    bool is_valid = first == 0 || first == elias::kNotFinite;
    if (unit >= 0x1p-126f && unit <= 0x1p126f) is_valid = read(on, first & elias::kGrouped, symbols);
    on.sync();
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j) {
      const uint32_t bits = as<uint32_t>(elias::value_of(float(symbols[j] >> 1), unit)) | symbols[j] << 31;
      values[on.thread() * kNeighbours + j] = as<float>(first == elias::kNotFinite ? first : symbols[j] ? bits : 0);
    }
    on.sync();
    return is_valid;
  }

 private:
  // At most 16 bits. Those behind the record's end are 0.
  PYCOLL_DEVICE uint32_t field(uint32_t at, uint32_t count) const {
    const uint64_t low = at < end_ ? words_[at / 32] : 0, high = at + 32 < end_ ? words_[at / 32 + 1] : 0;
    return uint32_t((high << 32 | low) >> at % 32) & ((1u << count) - 1);
  }

  template <class C>
  PYCOLL_DEVICE bool read(C& on, bool is_grouped, uint32_t (&symbols)[kNeighbours]) const {
    const uint32_t begin = on.thread() * kNeighbours, left = begin < length_ ? length_ - begin : 0;
    const uint32_t own = left < kNeighbours ? left : kNeighbours;
    uint32_t marks = is_grouped ? 0 : field(32 + begin, own), at = 32 + (is_grouped ? (length_ + 3) / 4 : length_);
    if (is_grouped) {
      const uint32_t flags = field(32 + begin / 4, (own + 3) / 4);
      const Prefix groups = prefix_of(on, bits_of(flags));
      uint32_t nibbles = field(at + 4 * groups.before, kNeighbours);
      for (uint32_t g = 0; g < 4; ++g)
        if (flags >> g & 1) marks |= (nibbles & 15) << 4 * g, nibbles >>= 4;
      at += 4 * groups.total;
    }
    const bool is_inside = marks >> own == 0;
    for (uint32_t level = 0;; ++level) {
      const Prefix listed = prefix_of(on, bits_of(marks));
      if (listed.total == 0) return is_inside && at <= end_;
      if (level == elias::kMostLevels) return false;
      uint32_t lowest = field(at + listed.before, kNeighbours);
      uint32_t more = field(at + listed.total + listed.before, kNeighbours);
      PYCOLL_UNROLL
      for (uint32_t j = 0; j < kNeighbours; ++j) {
        if (!(marks >> j & 1)) continue;
        const uint32_t ends = ~more & 1;
        symbols[j] |= ((lowest & 1) | ends << 1) << level;
        marks ^= ends << j, lowest >>= 1, more >>= 1;
      }
      at += 2 * listed.total;
    }
  }

  const uint32_t* const words_;
  const uint32_t length_, end_;
};

// On a fault, `is_faulty` becomes 1.
struct CheckElias {
  EliasLayout layout;
  const std::byte* payload;
  uint32_t* is_faulty;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    // All writers store the same word.
    if (!EliasRecord(on, layout, payload).decode(on, on.template shared<EliasValues>())) *is_faulty = 1;
  }
};

struct DecodeElias {
  EliasLayout layout;
  const std::byte* payload;
  float* out;
  Store store;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    EliasValues& values = on.template shared<EliasValues>();
    EliasRecord(on, layout, payload).decode(on, values);
    float* const to = out + uint64_t(on.block()) * EliasLayout::kBlock;
    for (uint32_t i = on.thread(); i < layout.length_of(on.block()); i += kThreads)
      store == Store::into ? Into::take(to[i], values[i]) : Add::take(to[i], values[i]);
  }
};

// ChunkCodec::sum(), which writes each element once.
struct SumElias {
  EliasLayout layout;
  Chunks from;
  const float* own;
  float *residual, *out;  // The residual may be null.
  int divisor;

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    EliasValues& values = on.template shared<EliasValues>();
    const uint64_t first = uint64_t(on.block()) * EliasLayout::kBlock;
    const uint32_t length = layout.length_of(on.block());
    float sums[kNeighbours] = {};
    PYCOLL_NO_UNROLL
    for (uint32_t rank = 0; rank < from.size; ++rank) {
      const std::byte* const payload = from.of[rank].payload;
      if (payload) EliasRecord(on, layout, payload).decode(on, values);
      PYCOLL_UNROLL
      for (uint32_t j = 0; j < kNeighbours; ++j) {
        const uint32_t i = j * kThreads + on.thread();
        if (i >= length) continue;
        sums[j] += payload ? values[i] : residual ? residual[first + i] + own[first + i] : own[first + i];
        if (!payload && residual) residual[first + i] = 0;
      }
    }
    PYCOLL_UNROLL
    for (uint32_t j = 0; j < kNeighbours; ++j)
      if (const uint32_t i = j * kThreads + on.thread(); i < length)
        out[first + i] = canonical(sums[j] / float(divisor));
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

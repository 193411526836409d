// The 2-bit values of tiles.h over one instruction set, Isa, and the tiles that send every element that way. The signs
// are one string of bits and the classes another, so that a vector's bits go to a word at once.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/bit_string.h"
#include "kernels/cpu/quantize_body.h"
#include "kernels/cpu/tiles_table.h"
#include "kernels/two_bits.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

// The 32 running sums of quantize.h.
template <class Isa>
struct Sums {
  using F = Floats<Isa>;
  static constexpr size_t kVectors = kGroup / kLanes<Isa>;
  F of[kVectors];

  // Loops over the vectors are unrolled early, or gcc keeps them in memory and clears that by a string instruction.
  Sums() {
#pragma GCC unroll 8
    for (F& sum : of) sum = F{};
  }
  float total() const {
    return fold<int(kLanes<Isa>) / 2>(every<1>(0), [](F a, F b) { return a + b; });
  }

 private:
  // Sums the vectors v, v + stride, and so on.
  template <size_t stride>
  F every(size_t v) const {
    if constexpr (stride == kVectors) {
      return of[v];
    } else {
      return every<2 * stride>(v) + every<2 * stride>(v + stride);
    }
  }
};

// Decodes 2-bit codes to their two magnitudes, a vector at a time.
template <class Isa>
class Levels {
 public:
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  explicit Levels(uint32_t levels) : low_(splat<U>(levels << 16)), high_(splat<U>(levels & 0xffff0000u)) {}

  F of(U sign, Vector<int32_t, Isa::width> is_high) const {
    return as<F>(U((is_high ? high_ : low_) | (sign & 0x80000000u)));
  }
  template <class Sink>
  void decode(float* out, uint32_t signs, uint32_t highs) const {
    for (size_t i = 0; i < kGroup; i += kLanes<Isa>) {
      const auto shift = 31 - iota<U>() - uint32_t(i);
      Sink::take(out + i, of(splat<U>(signs) << shift, as<Vector<int32_t, Isa::width>>(splat<U>(highs) << shift) < 0));
    }
  }

 private:
  const U low_, high_;
};

// The sign and class bit strings of `count` values, which zeros pad to a multiple of 32.
struct TwoBits {
  size_t count;
  std::byte *signs, *highs;
};

// Writes the codes, and returns the levels.
template <class Isa, class Source>
uint32_t classify(Source x, float threshold, TwoBits to) {
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  Sums<Isa> low, high;
  uint32_t above = 0;
  for (size_t i = 0; i < to.count; i += kGroup) {
    uint32_t signs = 0, highs = 0;
#pragma GCC unroll 8
    for (size_t v = 0; v < Sums<Isa>::kVectors; ++v) {
      const U bits = as<U>(x.template at<F>(i + v * kLanes<Isa>)), size = bits & 0x7fffffffu;
      if constexpr (Isa::width == 64) {
        highs |= Isa::add_by_class(low.of[v], high.of[v], as<F>(size), threshold) << v * kLanes<Isa>;
      } else {
        const U is_high = as<U>(as<F>(size) > threshold);
        low.of[v] += as<F>(U(size & ~is_high));
        high.of[v] += as<F>(U(size & is_high));
        highs |= Isa::signs(is_high) << v * kLanes<Isa>;
      }
      signs |= Isa::signs(bits) << v * kLanes<Isa>;
    }
    store(to.signs + i / 8, signs);
    store(to.highs + i / 8, highs);
    above += uint32_t(__builtin_popcount(highs));
  }
  return levels_of({low.total(), uint32_t(to.count) - above}, {high.total(), above});
}

// Finishes after classify(): stores the error in the source, and clears the codes if a value is not finite.
template <class Isa, class Source>
void finish(Source x, float threshold, uint32_t levels, const TwoBits& to) {
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  const size_t padded = (to.count + kGroup - 1) / kGroup * kGroup;
  if (levels == kNoLevels) {
    memset(to.signs, 0, padded / 8);
    memset(to.highs, 0, padded / 8);
    for (size_t i = 0; i < padded; i += kLanes<Isa>) x.lose(i, F{});
    return;
  }
  const Levels<Isa> decoded(levels);
  for (size_t i = 0; i < padded; i += kLanes<Isa>) {
    const F value = x.template at<F>(i);
    x.lose(i, F(value - decoded.of(as<U>(value), as<F>(U(as<U>(value) & 0x7fffffffu)) > threshold)));
  }
}

// Writes the levels and the codes of `count` values into a record. Zeros pad them up to its entries and 32 more.
template <class Isa, class Source>
void write_two_bits(const Source& x, size_t count, float threshold, uint32_t entries, std::byte* record) {
  std::byte signs[kMostTile / 8], highs[kMostTile / 8];
  for (size_t i = count / kGroup * kGroup; i < entries; i += kGroup)
    store(signs + i / 8, uint32_t(0)), store(highs + i / 8, uint32_t(0));
  const TwoBits to{count, signs, highs};
  const uint32_t levels = classify<Isa>(x, threshold, to);
  finish<Isa>(x, threshold, levels, to);
  store(record, levels);
  BitWriter writer(record, 32);
  writer.append(signs, entries);
  writer.append(highs, entries);
}

// Decodes the first `count` values of such a record, and up to 31 meaningless ones after them.
template <class Isa, class Sink>
void read_two_bits(float* out, size_t count, uint32_t entries, const std::byte* record) {
  const Levels<Isa> levels(load<uint32_t>(record));
  for (size_t i = 0; i < count; i += kGroup)
    levels.template decode<Sink>(out + i, bits_at(record + 4, i), bits_at(record + 4, entries + i));
}

// --- Tiles that send every element.

template <class Isa, class Source>
float root_mean_square(const Source& x, size_t count) {
  Sums<Isa> squares;
  for (size_t i = 0; i < count; i += kGroup) {
#pragma GCC unroll 8
    for (size_t v = 0; v < Sums<Isa>::kVectors; ++v) {
      const auto value = x.template at<Floats<Isa>>(i + v * kLanes<Isa>);
      squares.of[v] += value * value;
    }
  }
  return __builtin_sqrtf(squares.total() / float(count));
}

// Encodes tiles of whole groups. Each of its three steps ends in divisions, so they work on successive tiles.
template <class Isa, class Source>
void encode_all(const TileRun& run, const Source& x, Bound<Isa>& bound, std::byte* records) {
  const size_t length = run.record.length, bytes = run.record.bytes;
  const auto codes = [&](size_t t) {
    return TwoBits{length, records + t * bytes + 4, records + t * bytes + 4 + length / 8};
  };
  bound.reach(length);
  float last = 0, threshold = root_mean_square<Isa>(x, length);
  for (size_t t = 0; t <= run.tiles; ++t) {
    bound.reach((t + 2) * length);
    const float next = t + 1 < run.tiles ? root_mean_square<Isa>(x.from((t + 1) * length), length) : 0;
    for (size_t i = 0; i < length; i += kLineFloats) x.prefetch((t + 2) * length + 2 * kPrefetched + i);
    if (t < run.tiles) store(records + t * bytes, classify<Isa>(x.from(t * length), threshold, codes(t)));
    if (t > 0) finish<Isa>(x.from((t - 1) * length), last, load<uint32_t>(records + (t - 1) * bytes), codes(t - 1));
    last = threshold, threshold = next;
  }
}

template <class Isa>
void encode_dense(const TileRun& run, const float* in, float* residual, std::byte* records) {
  const size_t length = run.record.length;
  Bound<Isa> bound(run.rule, in, residual, run.bounded, uint32_t(length));
  if (length % kGroup == 0)
    return residual ? encode_all<Isa>(run, FeedbackSource{in, residual}, bound, records)
                    : encode_all<Isa>(run, Plain{in}, bound, records);
  bound.reach(length);
  float values[kMostTile];  // those of the shorter last tile
  std::byte record[kMostTile / 4 + 16];
  for (size_t i = 0; i < length; ++i) values[i] = residual ? in[i] + residual[i] : in[i];
  memset(values + length, 0, (kGroup - length % kGroup) * 4);
  const InPlace x{values};
  write_two_bits<Isa>(x, length, root_mean_square<Isa>(x, length), run.record.entries, record);
  memcpy(records, record, run.record.bytes);
  if (residual) memcpy(residual, values, length * 4);
}

template <class Isa, class Sink>
void decode_dense(const TileRun& run, float* out, const std::byte* records) {
  const size_t length = run.record.length;
  if (length % kGroup == 0) {
    for (size_t t = 0; t < run.tiles; ++t, out += length, records += run.record.bytes) {
      const Levels<Isa> levels(load<uint32_t>(records));
      for (size_t i = 0; i < length; i += kGroup)
        levels.template decode<Sink>(out + i, load<uint32_t>(records + 4 + i / 8),
                                     load<uint32_t>(records + 4 + (length + i) / 8));
    }
    return;
  }
  float values[kMostTile] = {};  // those of the shorter last tile
  std::byte record[kMostTile / 4 + 16] = {};
  memcpy(values, out, length * 4);
  memcpy(record, records, run.record.bytes);
  read_two_bits<Isa, Sink>(values, length, run.record.entries, record);
  memcpy(out, values, length * 4);
}

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

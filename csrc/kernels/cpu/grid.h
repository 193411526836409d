// Codes groups of 32 elements on each grid of quantize.h, for one instruction set, Isa: scaled values t to codes, codes
// to values, and codes to and from memory.
#pragma once
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {

inline constexpr size_t kGroup = 32;  // elements, a multiple of every vector; blocks are multiples of it

template <class Isa>
inline constexpr size_t kLanes = Isa::width / 4;
template <class Isa>
using Floats = Vector<float, Isa::width>;
template <class Isa>
using Codes = BitsOf<Floats<Isa>>[kGroup / kLanes<Isa>];  // a code in the low bits of each lane
template <class Isa>
using Values = Floats<Isa>[kGroup / kLanes<Isa>];

// Adding this to a float below 2^22 rounds it to nearest even and leaves the integer in its low bits.
inline constexpr float kShift = 0x1.8p23f;

struct Nearest {
  template <class F>
  F shifted(F t, size_t, float) const {
    return t + kShift;
  }
};

template <class Isa>
struct Stochastic {
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  const uint32_t* words;  // the random words, from element 0 on

  // Returns ceil(t - random) + kShift. In fixed point with 14 fraction bits, that difference comes out between 0.5
  // units too low and 1.5 too high. So it decides the result unless its fraction is 0 or 1, which also covers all
  // clamping.
  F shifted(F t, size_t i, float top) const {
    constexpr float kFixedPoint = 0x1.8p9f;
    const U word = load<U>(reinterpret_cast<const std::byte*>(words + i));
    const U difference = as<U>(F(t + kFixedPoint)) - (word >> 18);
    if (Isa::has_lane_without(difference, 0x3ffe)) [[unlikely]]
      return exactly(t, word, top);
    return as<F>(U((difference >> 14) + (as<uint32_t>(kShift) - (as<uint32_t>(kFixedPoint) >> 14) + 1)));
  }

  static F exactly(F t, U word, float top) {
    using Signed = Vector<int32_t, Isa::width>;
    const F random = __builtin_convertvector(as<Signed>(U(word >> 8)), F) * 0x1p-24f;
    const F near = (t + kShift) - kShift, below = near > t ? near - 1 : near;
    const F rounded = random < t - below ? below + 1 : below;
    const F least = rounded < -top ? splat<F>(-top) : rounded;
    return (least > top ? splat<F>(top) : least) + kShift;
  }
};

// The base of integer grids, whose codes are the low bits of t + kShift.
struct IntegerGrid {
  static constexpr bool has_scale_of_mean = false, rounds = true;
  template <class F>
  static F value(BitsOf<F> code) {
    return as<F>(code) - kShift;
  }
  // Converts signed bytes to floats.
  template <class Isa>
  static void widen(const std::byte* bytes, Values<Isa>& values) {
    using Signed = Vector<int32_t, Isa::width>;
    for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) {
      const auto wide = as<Signed>(Isa::template load_i8<BitsOf<Floats<Isa>>>(bytes + v * kLanes<Isa>));
      values[v] = __builtin_convertvector(wide, Floats<Isa>);
    }
  }
};

struct Int8Grid : IntegerGrid {
  static constexpr float top = 127;
  static constexpr size_t bits = 8;
  template <class F, class Rounding>
  static BitsOf<F> code(F t, const Rounding& rounding, size_t i) {
    return as<BitsOf<F>>(rounding.shifted(t, i, top));
  }
  template <class Isa>
  static void put(std::byte* to, const Codes<Isa>& codes) {
    Isa::store_low_bytes(to, codes);
  }
  template <class Isa>
  static void get(const std::byte* from, Values<Isa>& values) {
    widen<Isa>(from, values);
  }
};

struct Int4Grid : IntegerGrid {
  static constexpr float top = 7;
  static constexpr size_t bits = 4;
  template <class F, class Rounding>
  static BitsOf<F> code(F t, const Rounding& rounding, size_t i) {
    return as<BitsOf<F>>(rounding.shifted(t, i, top));
  }
  template <class Isa>
  static void put(std::byte* to, const Codes<Isa>& codes) {
    using Pairs = typename Isa::Pairs;
    std::byte bytes[kGroup];
    Isa::store_low_bytes(bytes, codes);
    for (size_t i = 0; i < kGroup; i += sizeof(Pairs)) {
      const auto pairs = load<Pairs>(bytes + i);
      Isa::store_pairs(to + i / 2, Pairs((pairs & 0xf) | (pairs >> 4 & 0xf0)));
    }
  }
  template <class Isa>
  static void get(const std::byte* from, Values<Isa>& values) {
    using Pairs = typename Isa::Pairs;
    using Signed = Vector<int8_t, sizeof(Pairs)>;
    std::byte bytes[kGroup];
    for (size_t i = 0; i < kGroup; i += sizeof(Pairs)) {
      const Pairs pairs = Isa::load_pairs(from + i / 2);
      const auto nibbles = as<Signed>(Pairs((pairs & 0xf) | (pairs << 4 & 0xf00)));
      store(bytes + i, Signed((nibbles ^ 8) - 8));
    }
    widen<Isa>(bytes, values);
  }
};

template <class Format>
struct Fp8Grid {
  static constexpr bool has_scale_of_mean = false, rounds = false;
  static constexpr float top = Format::top;
  static constexpr size_t bits = 8;
  template <class F, class Rounding>
  static BitsOf<F> code(F t, const Rounding&, size_t) {
    return narrow_fp8<Format>(t);
  }
  template <class F>
  static F value(BitsOf<F> code) {
    return widen_fp8<Format, F>(code);
  }
  template <class Isa>
  static void put(std::byte* to, const Codes<Isa>& codes) {
    Isa::store_low_bytes(to, codes);
  }
  template <class Isa>
  static void get(const std::byte* from, Values<Isa>& values) {
    using F = Floats<Isa>;
    for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) {
      values[v] = value<F>(Isa::template load_u8<BitsOf<F>>(from + v * kLanes<Isa>));
    }
  }
};

// The 1-bit grid, whose values are 1 and -1 and whose code is the sign bit.
struct BitGrid {
  static constexpr bool has_scale_of_mean = true, rounds = false;
  static constexpr size_t bits = 1;
  template <class F, class Rounding>
  static BitsOf<F> code(F t, const Rounding&, size_t) {
    return as<BitsOf<F>>(t) & 0x80000000u;
  }
  template <class F>
  static F value(BitsOf<F> code) {
    return as<F>(BitsOf<F>(code | 0x3f800000u));
  }
  template <class Isa>
  static void put(std::byte* to, const Codes<Isa>& codes) {
    uint32_t word = 0;
    for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) word |= Isa::signs(codes[v]) << (v * kLanes<Isa>);
    store(to, word);
  }
  template <class Isa>
  static void get(const std::byte* from, Values<Isa>& values) {
    using F = Floats<Isa>;
    const uint32_t word = load<uint32_t>(from);
    for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) {
      const auto bit = splat<BitsOf<F>>(word >> (v * kLanes<Isa>)) & (splat<BitsOf<F>>(1) << iota<BitsOf<F>>());
      values[v] = bit != 0 ? splat<F>(-1) : splat<F>(1);
    }
  }
};

}  // namespace
}  // namespace pycoll::kernels

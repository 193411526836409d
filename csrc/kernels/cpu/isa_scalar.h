// The portable instruction set: vectors of 16 bytes, which the compiler splits where the processor has none.
#pragma once
#include "kernels/cpu/compaction.h"
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {

// The operations that GNU vectors lack, for each instruction set. U is a vector of 32-bit lanes, F one of f32.
struct Scalar {
  static constexpr size_t width = 16;
  // These load and store 16-bit integers in the low halves of lanes, and f16 as f32 (stored NaNs are canonical).
  template <class U>
  static U load_u16(const std::byte* from) {
    return __builtin_convertvector(load<Vector<uint16_t, width / 2>>(from), U);
  }
  template <class U>
  static void store_u16(std::byte* to, U v) {
    using Narrow = Vector<uint16_t, width / 2>;
    store(to, __builtin_convertvector(v, Narrow));
  }
  template <class F>
  static F load_f16(const std::byte* from) {
    return widen_f16<F>(load_u16<BitsOf<F>>(from));
  }
  template <class F>
  static void store_f16(std::byte* to, F v) {
    store_u16(to, narrow_f16(v));
  }
  // These load one signed or unsigned byte into each lane.
  template <class U>
  static U load_i8(const std::byte* from) {
    using Signed = Vector<int32_t, width>;
    return as<U>(__builtin_convertvector(load<Vector<int8_t, width / 4>>(from), Signed));
  }
  template <class U>
  static U load_u8(const std::byte* from) {
    return __builtin_convertvector(load<Vector<uint8_t, width / 4>>(from), U);
  }
  // Stores the low bytes of 32 lanes.
  template <class U>
  static void store_low_bytes(std::byte* to, const U (&v)[8]) {
    using Narrow = Vector<uint8_t, width / 4>;
    for (size_t i = 0; i < 8; ++i) store(to + 4 * i, __builtin_convertvector(v[i], Narrow));
  }
  // A vector of 16-bit lanes, with loads and stores of one byte per lane.
  using Pairs = Vector<uint16_t, 16>;
  static Pairs load_pairs(const std::byte* from) {
    return __builtin_convertvector(load<Vector<uint8_t, 8>>(from), Pairs);
  }
  static void store_pairs(std::byte* to, Pairs v) {
    using Narrow = Vector<uint8_t, 8>;
    store(to, __builtin_convertvector(v, Narrow));
  }
  // Returns the sign bits of all lanes, the first one lowest.
  template <class U>
  static uint32_t signs(U v) {
    return (v[0] >> 31) | (v[1] >> 31 << 1) | (v[2] >> 31 << 2) | (v[3] >> 31 << 3);
  }
  // Returns a bit for each 16-bit lane of two vectors, whose lanes are all ones or 0.
  template <class H>
  static uint32_t signs_of_halves(H a, H b) {
    const auto bytes = [](H v) { return as<uint64_t>(__builtin_convertvector(v, Vector<int8_t, 8>)); };
    return signs_of_bytes(Vector<uint64_t, width>{bytes(a), bytes(b)});
  }
  // Returns a bit for each byte of a vector, whose bytes are all ones or 0.
  template <class B>
  static uint32_t signs_of_bytes(B v) {
    const auto bits = [](uint64_t bytes) {
      return uint32_t((bytes & 0x0101010101010101u) * 0x0102040810204080u >> 56);
    };
    const auto words = as<Vector<uint64_t, width>>(v);
    return bits(words[0]) | bits(words[1]) << 8;
  }
  // Narrows signed lanes to signed bytes, with saturation.
  template <class S>
  static Vector<int8_t, width> saturate(const S (&v)[4]) {
    int32_t wide[width];
    int8_t bytes[width];
    memcpy(wide, v, sizeof wide);
    for (size_t i = 0; i < width; ++i)
      bytes[i] = int8_t(wide[i] < INT8_MIN ? INT8_MIN : wide[i] > INT8_MAX ? INT8_MAX : wide[i]);
    return load<Vector<int8_t, width>>(reinterpret_cast<const std::byte*>(bytes));
  }
  // Whether some lane has none of these bits.
  template <class U>
  static bool has_lane_without(U v, uint32_t bits) {
    const auto found = as<Vector<uint64_t, width>>((v & bits) == 0);
    return found[0] | found[1];
  }
  // Moves the lanes that `mask` marks to the front. The other lanes are undefined.
  template <class U>
  static U compress(U v, uint32_t mask) {
    const int8_t* const from = kLaneSources<4>.compress[mask];
    return U{v[from[0]], v[from[1]], v[from[2]], v[from[3]]};
  }
  // Moves the first lanes to those that `mask` marks. The other lanes are 0.
  template <class U>
  static U expand(U v, uint32_t mask) {
    const int8_t* const from = kLaneSources<4>.expand[mask];
    return U{v[from[0] & 3], v[from[1] & 3], v[from[2] & 3], v[from[3] & 3]} & as<U>((mask & U{1, 2, 4, 8}) != 0);
  }
  // Multiplies the low halves of 64-bit lanes.
  template <class Wide>
  static Wide multiply_low(Wide a, Wide b) {
    return (a & 0xffffffffu) * (b & 0xffffffffu);
  }
};

}  // namespace
}  // namespace pycoll::kernels

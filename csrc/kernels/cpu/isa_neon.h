// NEON, which every 64-bit Arm processor has: isa_scalar.h says what each function does.
#pragma once
#include <arm_neon.h>

#include "kernels/cpu/compaction.h"
#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {

struct Neon {
  static constexpr size_t width = 16;
  template <class U>
  static U load_u16(const std::byte* from) {
    return as<U>(vmovl_u16(load<uint16x4_t>(from)));
  }
  template <class U>
  static void store_u16(std::byte* to, U v) {
    store(to, vmovn_u32(as<uint32x4_t>(v)));
  }
  template <class F>
  static F load_f16(const std::byte* from) {
    return as<F>(vcvt_f32_f16(load<float16x4_t>(from)));
  }
  template <class F>
  static void store_f16(std::byte* to, F v) {
    store(to, vcvt_f16_f32(as<float32x4_t>(v)));
  }
  template <class U>
  static U load_i8(const std::byte* from) {
    return as<U>(vshrq_n_s32(as<int32x4_t>(load_fourfold(from)), 24));
  }
  template <class U>
  static U load_u8(const std::byte* from) {
    return as<U>(vshrq_n_u32(as<uint32x4_t>(load_fourfold(from)), 24));
  }
  template <class U>
  static void store_low_bytes(std::byte* to, const U (&v)[8]) {
    const auto low_halves = [&v](int i) {
      return as<uint8x16_t>(vuzp1q_u16(as<uint16x8_t>(v[i]), as<uint16x8_t>(v[i + 1])));
    };
    store(to, vuzp1q_u8(low_halves(0), low_halves(2)));
    store(to + 16, vuzp1q_u8(low_halves(4), low_halves(6)));
  }
  using Pairs = Vector<uint16_t, 16>;
  static Pairs load_pairs(const std::byte* from) { return as<Pairs>(vmovl_u8(load<uint8x8_t>(from))); }
  static void store_pairs(std::byte* to, Pairs v) { store(to, vmovn_u16(as<uint16x8_t>(v))); }
  template <class U>
  static uint32_t signs(U v) {
    const uint32x4_t places = {1, 2, 4, 8};
    return vaddvq_u32(vandq_u32(vcltzq_s32(as<int32x4_t>(v)), places));
  }
  template <class H>
  static uint32_t signs_of_halves(H a, H b) {
    const uint16x8_t places = {1, 2, 4, 8, 16, 32, 64, 128};
    const uint16x8_t low = vandq_u16(as<uint16x8_t>(a), places), high = vandq_u16(as<uint16x8_t>(b), places);
    return vaddvq_u16(vorrq_u16(low, vshlq_n_u16(high, 8)));
  }
  template <class B>
  static uint32_t signs_of_bytes(B v) {
    const uint8x16_t places = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
    const uint8x16_t bits = vandq_u8(as<uint8x16_t>(v), places);
    return vaddvq_u16(as<uint16x8_t>(vzip1q_u8(bits, vextq_u8(bits, bits, 8))));
  }
  template <class S>
  static Vector<int8_t, width> saturate(const S (&v)[4]) {
    const auto halves = [&v](int i) {
      return vqmovn_high_s32(vqmovn_s32(as<int32x4_t>(v[i])), as<int32x4_t>(v[i + 1]));
    };
    return as<Vector<int8_t, width>>(vqmovn_high_s16(vqmovn_s16(halves(0)), halves(2)));
  }
  template <class U>
  static bool has_lane_without(U v, uint32_t bits) {
    return vminvq_u32(as<uint32x4_t>(U(v & bits))) == 0;
  }
  template <class U>
  static U compress(U v, uint32_t mask) {
    return as<U>(vqtbl1q_u8(as<uint8x16_t>(v), vreinterpretq_u8_s8(vld1q_s8(kLaneSources<4, 4>.compress[mask]))));
  }
  template <class U>
  static U expand(U v, uint32_t mask) {
    return as<U>(vqtbl1q_u8(as<uint8x16_t>(v), vreinterpretq_u8_s8(vld1q_s8(kLaneSources<4, 4>.expand[mask]))));
  }
  template <class Wide>
  static Wide multiply_low(Wide a, Wide b) {
    return as<Wide>(vmull_u32(vmovn_u64(as<uint64x2_t>(a)), vmovn_u64(as<uint64x2_t>(b))));
  }

 private:
  // Loads four bytes, and repeats each across a 32-bit lane.
  static uint8x16_t load_fourfold(const std::byte* from) {
    const uint8x16_t places = {0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3};
    return vqtbl1q_u8(as<uint8x16_t>(vdupq_n_u32(load<uint32_t>(from))), places);
  }
};

}  // namespace
}  // namespace pycoll::kernels

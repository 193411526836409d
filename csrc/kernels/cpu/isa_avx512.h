// AVX-512 F, BW, VL and DQ: isa_scalar.h says what each function does.
#pragma once
#include <immintrin.h>

#include "kernels/cpu/vector.h"

namespace pycoll::kernels {
namespace {

// gcc 12 warns of its own header in the forms without a mask; with all lanes set, both compile to the same.
constexpr __mmask16 kAll = 0xffff;

struct Avx512 {
  static constexpr size_t width = 64;
  template <class U>
  static U load_u16(const std::byte* from) {
    return as<U>(_mm512_maskz_cvtepu16_epi32(kAll, load<__m256i>(from)));
  }
  template <class U>
  static void store_u16(std::byte* to, U v) {
    store(to, _mm512_maskz_cvtepi32_epi16(kAll, as<__m512i>(v)));
  }
  template <class F>
  static F load_f16(const std::byte* from) {
    return as<F>(_mm512_maskz_cvtph_ps(kAll, load<__m256i>(from)));
  }
  template <class F>
  static void store_f16(std::byte* to, F v) {
    store(to, _mm512_maskz_cvtps_ph(kAll, as<__m512>(v), _MM_FROUND_TO_NEAREST_INT));
  }
  template <class U>
  static U load_i8(const std::byte* from) {
    return as<U>(_mm512_maskz_cvtepi8_epi32(kAll, load<__m128i>(from)));
  }
  template <class U>
  static U load_u8(const std::byte* from) {
    return as<U>(_mm512_maskz_cvtepu8_epi32(kAll, load<__m128i>(from)));
  }
  template <class U>
  static void store_low_bytes(std::byte* to, const U (&v)[2]) {
    const __m512i low = _mm512_set1_epi32(0x0c080400), first = _mm512_shuffle_epi8(as<__m512i>(v[0]), low);
    const auto both = as<U>(_mm512_mask_shuffle_epi8(first, 0xf0f0f0f0f0f0f0f0, as<__m512i>(v[1]), low));
    store(to, __builtin_shufflevector(both, both, 0, 4, 8, 12, 1, 5, 9, 13));
  }
  using Pairs = Vector<uint16_t, 32>;
  static Pairs load_pairs(const std::byte* from) { return as<Pairs>(_mm256_cvtepu8_epi16(load<__m128i>(from))); }
  static void store_pairs(std::byte* to, Pairs v) { store(to, _mm256_maskz_cvtepi16_epi8(kAll, as<__m256i>(v))); }
  template <class U>
  static uint32_t signs(U v) {
    return _mm512_movepi32_mask(as<__m512i>(v));
  }
  template <class U>
  static bool has_lane_without(U v, uint32_t bits) {
    return _mm512_testn_epi32_mask(as<__m512i>(v), _mm512_set1_epi32(int(bits)));
  }
  template <class U>
  static U compress(U v, uint32_t mask) {
    return as<U>(_mm512_maskz_compress_epi32(__mmask16(mask), as<__m512i>(v)));
  }
  template <class U>
  static U expand(U v, uint32_t mask) {
    return as<U>(_mm512_maskz_expand_epi32(__mmask16(mask), as<__m512i>(v)));
  }
  template <class Wide>
  static Wide multiply_low(Wide a, Wide b) {
    return as<Wide>(_mm512_maskz_mul_epu32(__mmask8(kAll), as<__m512i>(a), as<__m512i>(b)));
  }
  // Adds the lanes of x that are above the threshold to `high`, and the others to `low`. Returns the mask of the
  // former.
  template <class F>
  static uint32_t add_by_class(F& low, F& high, F x, float threshold) {
    const __mmask16 mask = _mm512_cmp_ps_mask(x, splat<F>(threshold), _CMP_GT_OQ);
    low = _mm512_mask_add_ps(low, _knot_mask16(mask), low, x);
    high = _mm512_mask_add_ps(high, mask, high, x);
    return mask;
  }
};

}  // namespace
}  // namespace pycoll::kernels

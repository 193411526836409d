#if defined(__AVX2__)
#include <immintrin.h>

#include "kernels/cpu/lossless_body.h"

namespace pycoll::kernels::lossless {
namespace {

// lossless_portable.cc says what each operation does.
struct Avx2Bytes {
  using V = Vector<uint8_t, 32>;
  using V64 = Vector<uint64_t, 32>;
  using Mask = uint32_t;

  static Mask top_bits(V x) { return Mask(_mm256_movemask_epi8(__m256i(x))); }
  static V expand(Mask mask) {
    const V bits = V(V64{} + 0x8040201008040201), sources = V(V64{0, 1, 2, 3} * 0x0101010101010101);
    return V((look_up(V(_mm256_set1_epi32(int(mask))), sources) & bits) == bits);
  }
  static V table(const uint8_t* entries) {
    return V(_mm256_broadcastsi128_si256(_mm_loadu_si128(reinterpret_cast<const __m128i*>(entries))));
  }
  static V look_up(V table, V indices) { return V(_mm256_shuffle_epi8(__m256i(table), __m256i(indices))); }
  static V64 sum_bytes(V x) { return V64(_mm256_sad_epu8(__m256i(x), __m256i{})); }
  static unsigned total(V64 x) {
    const __m128i halves = _mm256_castsi256_si128(__m256i(x)) + _mm256_extracti128_si256(__m256i(x), 1);
    return unsigned(_mm_cvtsi128_si32(halves + _mm_unpackhi_epi64(halves, halves)));
  }
  static void unzip(V a, V b, V& even, V& odd) {
    const __m256i x = __m256i(a), y = __m256i(b), low = _mm256_set1_epi16(255);
    even = V(_mm256_permute4x64_epi64(_mm256_packus_epi16(x & low, y & low), 0xd8));
    odd = V(_mm256_permute4x64_epi64(_mm256_packus_epi16(_mm256_srli_epi16(x, 8), _mm256_srli_epi16(y, 8)), 0xd8));
  }
  static void zip(V even, V odd, V& a, V& b) {
    const __m256i x = _mm256_permute4x64_epi64(__m256i(even), 0xd8), y = _mm256_permute4x64_epi64(__m256i(odd), 0xd8);
    a = V(_mm256_unpacklo_epi8(x, y));
    b = V(_mm256_unpackhi_epi8(x, y));
  }
};

}  // namespace

const Table* avx2_table() {
  return &Loops<Avx2Bytes>::kTable;
}

}  // namespace pycoll::kernels::lossless

#else
#include "kernels/cpu/lossless_table.h"

const pycoll::kernels::lossless::Table* pycoll::kernels::lossless::avx2_table() {
  return nullptr;
}

#endif

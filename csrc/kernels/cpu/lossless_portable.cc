// Vectors of 16 bytes, which compilers map to SSE2 or NEON.
#if defined(__aarch64__)
#include <arm_neon.h>
#endif

#include "kernels/cpu/lossless_body.h"

namespace pycoll::kernels::lossless {
namespace {

struct PortableBytes {
  using V = Vector<uint8_t, 16>;
  using V64 = Vector<uint64_t, 16>;
  using Mask = uint16_t;

  // Returns the highest bit of each byte.
  static Mask top_bits(V x) {
    const auto gather = [](uint64_t word) { return (word & 0x8080808080808080) * 0x0002040810204081 >> 56; };
    return Mask(gather(V64(x)[0]) | gather(V64(x)[1]) << 8);
  }
  // Returns 255 for each set bit, and 0 for the others.
  static V expand(Mask mask) {
    constexpr uint64_t kOnes = 0x0101010101010101;
    const V64 copies{uint8_t(mask) * kOnes, uint8_t(mask >> 8) * kOnes};
    return V(V(copies & 0x8040201008040201) != 0);
  }
  static V table(const uint8_t* entries) { return load<V>(reinterpret_cast<const std::byte*>(entries)); }
  // Looks up each index, which is below 16, in the table.
  static V look_up(V table, V indices) {
#if defined(__aarch64__)
    return V(vqtbl1q_u8(uint8x16_t(table), uint8x16_t(indices)));
#else
    for (size_t i = 0; i < sizeof(V); ++i) indices[i] = table[indices[i]];
    return indices;
#endif
  }
  // Returns partial sums, which total() adds up.
  static V64 sum_bytes(V x) { return (V64(x) & 0x00ff00ff00ff00ff) + (V64(x) >> 8 & 0x00ff00ff00ff00ff); }
  static unsigned total(V64 x) { return unsigned((x[0] + x[1]) * 0x0001000100010001 >> 48); }
  static void unzip(V a, V b, V& even, V& odd) {
    even = __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
    odd = __builtin_shufflevector(a, b, 1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23, 25, 27, 29, 31);
  }
  static void zip(V even, V odd, V& a, V& b) {
    a = __builtin_shufflevector(even, odd, 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
    b = __builtin_shufflevector(even, odd, 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31);
  }
};

}  // namespace

const Table* portable_table() {
  return &Loops<PortableBytes>::kTable;
}

}  // namespace pycoll::kernels::lossless

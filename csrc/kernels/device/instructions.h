// Instructions that nvcc does not choose by itself, with CPU equivalents.
#pragma once
#include <cstdint>
#include <cstring>

#include "kernels/device/context.h"
#include "kernels/element.h"

namespace pycoll::kernels::device {
namespace {

// Loads four neighbouring elements of 2 or 4 bytes, from an address aligned to their total size.
template <class T>
PYCOLL_DEVICE void load_pack(T (&x)[4], const T* from) {
  struct alignas(4 * sizeof(T)) Pack {
    T lane[4];
  };
  const Pack pack = *reinterpret_cast<const Pack*>(from);
  PYCOLL_UNROLL
  for (int c = 0; c < 4; ++c) x[c] = pack.lane[c];
}

#ifdef __CUDACC__
// Stores four elements in one instruction. nvcc would split a structure wherever that lets two branches share a store.
template <class T>
PYCOLL_DEVICE void store_pack(T* to, const T (&x)[4]) {
  const size_t at = __cvta_generic_to_global(to);
  if constexpr (sizeof(T) == 4) {
    asm volatile("st.global.v4.b32 [%0], {%1, %2, %3, %4};" ::"l"(at), "r"(as<uint32_t>(x[0])), "r"(as<uint32_t>(x[1])),
                 "r"(as<uint32_t>(x[2])), "r"(as<uint32_t>(x[3]))
                 : "memory");
  } else {
    asm volatile("st.global.v4.b16 [%0], {%1, %2, %3, %4};" ::"l"(at), "h"(x[0]), "h"(x[1]), "h"(x[2]), "h"(x[3])
                 : "memory");
  }
}

// Returns the number of set bits.
PYCOLL_DEVICE uint32_t bits_of(uint32_t word) {
  return uint32_t(__popc(word));
}

// Returns the position of the highest set bit. There must be one.
PYCOLL_DEVICE uint32_t highest_bit(uint32_t word) {
  return uint32_t(31 - __clz(int(word)));
}

// Returns `word` shifted left by one, with the highest bit of `from` as its lowest.
PYCOLL_DEVICE uint32_t shifted_in(uint32_t word, uint32_t from) {
  return __funnelshift_l(from, word, 1);
}

// Prefetches the address into the device's L2 cache.
PYCOLL_DEVICE void prefetch(const void* at) {
  asm volatile("prefetch.global.L2 [%0];" ::"l"(__cvta_generic_to_global(at)));
}

// Returns `word` with the byte `c` of `bytes` as its lowest.
PYCOLL_DEVICE uint32_t with_byte(uint32_t word, uint32_t bytes, uint32_t c) {
  return __byte_perm(bytes, word, 0x7650 + c);
}
#else
template <class T>
PYCOLL_DEVICE void store_pack(T* to, const T (&x)[4]) {
  memcpy(to, x, sizeof(x));
}

PYCOLL_DEVICE uint32_t bits_of(uint32_t word) {
  return uint32_t(__builtin_popcount(word));
}

PYCOLL_DEVICE uint32_t highest_bit(uint32_t word) {
  return uint32_t(31 - __builtin_clz(word));
}

PYCOLL_DEVICE uint32_t shifted_in(uint32_t word, uint32_t from) {
  return word << 1 | from >> 31;
}

PYCOLL_DEVICE void prefetch(const void*) {}

PYCOLL_DEVICE uint32_t with_byte(uint32_t word, uint32_t bytes, uint32_t c) {
  return (word & 0xffffff00u) | (bytes >> (8 * c) & 0xffu);
}
#endif

}  // namespace
}  // namespace pycoll::kernels::device

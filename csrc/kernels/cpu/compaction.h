// Tables and bit operations that move marked lanes or nibbles to the front, and back to their places.
// In an anonymous namespace; reduce_body.h explains why.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::kernels {
namespace {

// Shuffle tables that give, for each mask of `lanes` bits, the source of each part of a vector, or -1 for zero. A lane
// has `parts` parts.
template <size_t lanes, size_t parts>
struct LaneSources {
  alignas(16) int8_t compress[1 << lanes][lanes * parts], expand[1 << lanes][lanes * parts];
  uint8_t ones[1 << lanes];

  constexpr LaneSources() : compress(), expand(), ones() {
    for (size_t mask = 0; mask < 1 << lanes; ++mask) {
      size_t next = 0;
      for (size_t i = 0; i < lanes * parts; ++i) {
        const bool is_marked = mask >> i / parts & 1;
        expand[mask][i] = is_marked ? int8_t(next) : int8_t(-1);
        if (is_marked) compress[mask][next++] = int8_t(i);
      }
      ones[mask] = uint8_t(next / parts);
    }
  }
};
template <size_t lanes, size_t parts = 1>
inline constexpr LaneSources<lanes, parts> kLaneSources;

// Counts the set bits of a mask of `bits` bits.
template <size_t bits>
inline uint32_t ones_of(uint32_t mask) {
#ifdef __POPCNT__
  return uint32_t(__builtin_popcount(mask));
#else
  return kLaneSources<bits>.ones[mask];
#endif
}

// Returns a bit for each nibble that is not zero.
inline uint16_t nonzero_nibbles(uint64_t x) {
  x |= x >> 2, x = (x | x >> 1) & 0x1111111111111111u;
  x = (x | x >> 3) & 0x0303030303030303u, x = (x | x >> 6) & 0x000f000f000f000fu;
  return uint16_t(x * 0x0001001001001000u >> 48);
}

// A table, for each mask of eight nibbles, of those that move down by 1, then by 2, then by 4 places (Hacker's Delight,
// 7-4).
struct NibbleMoves {
  uint32_t moved[256][3], marked[256];

  constexpr NibbleMoves() : moved(), marked() {
    for (uint32_t mask = 0; mask < 256; ++mask)
      for (uint32_t nibble = 0, distance = 0; nibble < 8; distance += !(mask >> nibble++ & 1)) {
        if (!(mask >> nibble & 1)) continue;
        marked[mask] |= 15u << 4 * nibble;
        for (uint32_t stage = 0; stage < 3; ++stage)
          if (distance >> stage & 1) moved[mask][stage] |= 15u << 4 * (nibble - distance % (1 << stage));
      }
  }
};
inline constexpr NibbleMoves kNibbleMoves;

// Moves the marked nibbles to the front. Those that `mask` does not mark must be zero.
inline uint32_t compress_nibbles(uint32_t x, uint32_t mask) {
  for (uint32_t stage = 0; stage < 3; ++stage) {
    const uint32_t moving = x & kNibbleMoves.moved[mask][stage];
    x = (x ^ moving) | moving >> (4 << stage);
  }
  return x;
}

inline uint32_t expand_nibbles(uint32_t x, uint32_t mask) {
  for (uint32_t stage = 3; stage-- > 0;) x ^= (x ^ x << (4 << stage)) & kNibbleMoves.moved[mask][stage];
  return x & kNibbleMoves.marked[mask];
}

}  // namespace
}  // namespace pycoll::kernels

// How a block of threads holds the elements of an array, and how it loads and stores them.
//
// A tile is kTile neighbouring elements. Each warp has a span of them, in rows, and of each row every lane has a pack:
// 16 bytes of floats, the most that one instruction moves, beside the packs of its neighbours. All of a thread's packs
// are loaded before any is looked at, so that they are under way together.
#pragma once
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "kernels/device/instructions.h"

namespace pycoll::kernels::device {

inline constexpr uint32_t kPack = 4;
inline constexpr uint32_t kRows = 4;               // packs per thread
inline constexpr uint32_t kRow = kWarp * kPack;    // elements in a warp's row
inline constexpr uint32_t kSpan = kRows * kRow;    // elements per warp
inline constexpr uint32_t kTile = kWarps * kSpan;  // elements per block: 4096

// A thread's elements of a tile.
template <class T>
using Packs = T[kRows][kPack];

// Returns the index of this thread's first element. Each further row is kRow elements on.
template <class C>
PYCOLL_DEVICE uint64_t first_element(C& on, uint64_t tile) {
  return tile * kTile + warp(on) * kSpan + lane(on) * kPack;
}

// The distance from a thread's first element to just after its last.
inline constexpr uint32_t kReach = (kRows - 1) * kRow + kPack;

// Returns how many of `count` elements there are from `first` on, up to kReach.
PYCOLL_DEVICE uint32_t within_reach(uint64_t first, uint64_t count) {
  return first + kReach <= count ? kReach : first < count ? uint32_t(count - first) : 0;
}

// Whether all their bits are 0.
PYCOLL_DEVICE bool are_zero(const Packs<float>& x) {
  uint32_t bits = 0;
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i) {
    uint32_t word;
    memcpy(&word, &x[i / kPack][i % kPack], sizeof word);
    bits |= word;
  }
  return bits == 0;
}

// Memory that is read and written in packs where it is aligned for that, and element by element at its end.
template <class T>
struct Elements {
  T* data = nullptr;
  uint64_t count = 0;

  // Loads a thread's packs. Elements beyond the end are 0.
  PYCOLL_DEVICE void load(uint64_t first, Packs<T>& x) const {
    const uint32_t left = within_reach(first, count);
    if (left == kReach && aligned()) {
      PYCOLL_UNROLL
      for (uint32_t r = 0; r < kRows; ++r) load_pack(x[r], data + first + r * kRow);
    } else {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) {
        const uint32_t at = i / kPack * kRow + i % kPack;
        x[i / kPack][i % kPack] = at < left ? data[first + at] : T{};
      }
    }
  }
  // Prefetches a tile that this block will load.
  template <class C>
  PYCOLL_DEVICE void expect(C& on, uint64_t tile) const {
    constexpr uint32_t line = 128 / sizeof(T);
    const uint32_t at = on.thread() * line;
    if (at < kTile && tile * kTile + at < count) prefetch(data + tile * kTile + at);
  }
  PYCOLL_DEVICE void store(uint64_t first, const Packs<T>& x) const {
    const uint32_t left = within_reach(first, count);
    if (left == kReach && aligned()) {
      PYCOLL_UNROLL
      for (uint32_t r = 0; r < kRows; ++r) store_pack(data + first + r * kRow, x[r]);
    } else {
      PYCOLL_UNROLL
      for (uint32_t i = 0; i < kRows * kPack; ++i) {
        const uint32_t at = i / kPack * kRow + i % kPack;
        if (at < left) data[first + at] = x[i / kPack][i % kPack];
      }
    }
  }
  // Stores packs, but does not write zeros over zeros. It suits a residual that was just loaded and is in the cache.
  PYCOLL_DEVICE void update(uint64_t first, const Packs<T>& x) const {
    if (are_zero(x)) {
      Packs<T> before;
      load(first, before);
      if (are_zero(before)) return;
    }
    store(first, x);
  }

 private:
  PYCOLL_DEVICE bool aligned() const { return reinterpret_cast<uintptr_t>(data) % (kPack * sizeof(T)) == 0; }
};

using Floats = Elements<float>;

}  // namespace pycoll::kernels::device

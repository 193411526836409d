// The bodies behind delta.h: one table of functions per instruction set.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::kernels {

inline constexpr size_t kDeltaSegment = 8192;

// Functions that encode or apply one segment of `length` elements. They return its bytes in the patch, or 0 on failure.
struct DeltaCoder {
  size_t (*encode)(std::byte* base, const std::byte* next, size_t length, std::byte* patch, size_t room);
  size_t (*apply)(std::byte* base, size_t length, const std::byte* patch, size_t bytes, int sign);
};

struct DeltaTable {
  DeltaCoder coders[3];  // For elements of 1, 2 and 4 bytes.
  uint64_t (*digest)(const std::byte* data, size_t bytes);
};

}  // namespace pycoll::kernels

// The two magnitudes that a record of tiles.h begins with, and its scale: for the CPU's bodies and a device's.
//
// In an anonymous namespace; element.h explains why.
#pragma once
#include "kernels/element.h"

namespace pycoll::kernels {
namespace {

inline constexpr uint32_t kNoLevels = 0x7fc07fc0;  // both NaN

// The magnitudes at or below a threshold, or those above it.
struct MagnitudeClass {
  float sum;
  uint32_t count;
};

// Returns the class's mean magnitude as a finite bf16.
PYCOLL_ELEMENT uint32_t level_of(MagnitudeClass magnitudes) {
  const float mean = magnitudes.sum / float(magnitudes.count ? magnitudes.count : 1);
  return narrow_bf16(mean < 0x1.fep127f ? mean : 0x1.fep127f);
}

PYCOLL_ELEMENT uint32_t levels_of(MagnitudeClass low, MagnitudeClass high) {
  const bool finite = low.sum <= 0x1.fffffep127f && high.sum <= 0x1.fffffep127f;
  return finite ? level_of(low) | level_of(high) << 16 : kNoLevels;
}

// Whether an encoder writes this as the first word of a record whose values have `width` bits.
PYCOLL_ELEMENT bool is_record_start(uint32_t word, uint32_t width) {
  if (width == 2) return word == kNoLevels || ((word & 0xffff) < 0x7f80 && word >> 16 < 0x7f80);
  return width >= 16 || word < 0x7f800000 || word == 0x7fc00000;
}

}  // namespace
}  // namespace pycoll::kernels

// Converts between f16 and f32: by the device's conversions, and by element.h's arithmetic where there is no device.
// Both round to nearest even and keep denormals.
#pragma once
#include "kernels/device/context.h"
#include "kernels/element.h"

namespace pycoll::kernels::device {
namespace {

#ifdef __CUDACC__
PYCOLL_DEVICE float widen_half(uint16_t half) {
  float value;
  asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(half));
  return value;
}
PYCOLL_DEVICE uint16_t narrow_half(float value) {
  uint16_t half;
  asm("cvt.rn.f16.f32 %0, %1;" : "=h"(half) : "f"(value));
  return value == value ? half : uint16_t(0x7e00);
}
#else
PYCOLL_DEVICE float widen_half(uint16_t half) {
  return widen_f16<float>(half);
}
PYCOLL_DEVICE uint16_t narrow_half(float value) {
  return uint16_t(narrow_f16(value));
}
#endif

}  // namespace
}  // namespace pycoll::kernels::device

// Returns the numbers of an f32 buffer.
#pragma once
#include "core/buffer.h"

namespace pycoll::codec {

inline float* floats(Buffer x) {
  return reinterpret_cast<float*>(x.data);
}
inline const float* floats(ConstBuffer x) {
  return reinterpret_cast<const float*>(x.data);
}

}  // namespace pycoll::codec

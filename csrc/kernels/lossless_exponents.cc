#include "kernels/lossless_exponents.h"

#include <algorithm>
#include <cstring>

namespace pycoll::kernels::lossless {
namespace {

// Smaller codes are distances. The last two stand for the exponents 0 and 255, so that neither zeros nor the NaNs of an
// overflow take room.
constexpr uint8_t kTooFar = 13, kZeroOrSubnormal = 14, kNotFinite = 15;
constexpr size_t kHalfGroup = kGroup / 2;

uint8_t count_escapes(const uint8_t* codes) {
  uint8_t count = 0;
  for (size_t i = 0; i < kGroup; ++i) count += codes[i] == kTooFar;
  return count;
}

}  // namespace

uint8_t* encode_exponents(const uint8_t* plane, size_t groups, uint8_t* out) {
  uint8_t* const end = out + exponents_size(groups);
  uint8_t* escapes = end - escape_room(groups);
  for (const uint8_t* group = plane; group < plane + groups * kGroup; group += kGroup, out += kHalfGroup) {
    uint8_t above = 0, codes[kGroup];
    for (size_t i = 0; i < kGroup; ++i) above = std::max(above, uint8_t(group[i] + 1));  // 255 wraps around.
    const uint8_t largest = *out++ = uint8_t(above - 1);
    for (size_t i = 0; i < kGroup; ++i) {
      const uint8_t exponent = group[i], distance = std::min(uint8_t(largest - exponent), kTooFar);
      codes[i] = exponent == 0 ? kZeroOrSubnormal : exponent == 255 ? kNotFinite : distance;
    }
    for (size_t i = 0; i < kHalfGroup; ++i) out[i] = uint8_t(codes[i] | codes[i + kHalfGroup] << 4);
    const uint8_t* code = codes;
    for (size_t left = count_escapes(codes); left > 0; --left, ++code) {
      code = static_cast<const uint8_t*>(std::memchr(code, kTooFar, size_t(codes + kGroup - code)));
      *escapes++ = group[code - codes];
    }
    if (escapes > end) return nullptr;
  }
  std::fill(escapes, end, 0);
  return end;
}

const uint8_t* decode_exponents(Reader& in, size_t groups, uint8_t* plane) {
  const uint8_t* packed = in.take(exponents_size(groups));
  Reader escapes{in.at - escape_room(groups), in.at};
  for (uint8_t* group = plane; group < plane + groups * kGroup; group += kGroup, packed += kHalfGroup) {
    const uint8_t largest = *packed++;
    uint8_t codes[kGroup];
    for (size_t i = 0; i < kHalfGroup; ++i) codes[i] = packed[i] & 15, codes[i + kHalfGroup] = packed[i] >> 4;
    for (size_t i = 0; i < kGroup; ++i)
      group[i] = codes[i] == kZeroOrSubnormal ? 0 : codes[i] == kNotFinite ? 255 : uint8_t(largest - codes[i]);
    const uint8_t* code = codes;
    for (size_t left = count_escapes(codes); left > 0; --left, ++code) {
      code = static_cast<const uint8_t*>(std::memchr(code, kTooFar, size_t(codes + kGroup - code)));
      group[code - codes] = *escapes.take(1);
    }
  }
  return plane;
}

}  // namespace pycoll::kernels::lossless

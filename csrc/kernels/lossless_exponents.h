// Codes a plane of 8-bit exponents in a fixed length: four bits each for the distance from the largest of its group.
#pragma once
#include "kernels/lossless_plane.h"

namespace pycoll::kernels::lossless {

// Returns the room for the exponents that are too far below the largest. Gradients of transformers need up to 1.2 a
// group. The constant is for short blocks, whose share varies more.
constexpr size_t escape_room(size_t groups) {
  return 2 * groups + 2 * kGroup;
}

constexpr size_t exponents_size(size_t groups) {
  return groups * (1 + kGroup / 2) + escape_room(groups);
}

// Encodes a plane, and returns the end of the output, or null if the escapes do not fit. It may write a group beyond
// that end.
// A zero is never an escape, and can only lower the largest exponent, so it never adds one.
uint8_t* encode_exponents(const uint8_t* plane, size_t groups, uint8_t* out);

// Decodes exponents into `plane`, and returns it.
const uint8_t* decode_exponents(Reader& in, size_t groups, uint8_t* plane);

}  // namespace pycoll::kernels::lossless

// Codes one byte plane of a block. Groups of zeros are omitted, and the others get a Rice code if that is shorter.
#pragma once
#include <utility>

#include "kernels/cpu/lossless_table.h"
#include "kernels/lossless.h"

namespace pycoll::kernels::lossless {

// The longest plane, with the spare group that the vector loops need.
inline constexpr size_t kPlaneRoom = kBlock / 2 + kGroup;

// The exception for damaged input, which decoders throw and decompress() catches.
struct Damaged {};

// A bounds-checked reader, through which all compressed input passes.
struct Reader {
  const uint8_t *at, *end;

  const uint8_t* take(size_t bytes) {
    if (bytes > size_t(end - at)) throw Damaged();
    return std::exchange(at, at + bytes);
  }
};

// Encodes a plane, and returns the end of the output, which is at most a byte and a bitmap of the groups longer than
// the plane. It overwrites the plane, and 2 * kPlaneRoom bytes of scratch.
uint8_t* encode_plane(uint8_t* plane, size_t groups, uint8_t* out, uint8_t* scratch);

// Decodes a plane, and returns it: in the input if it was stored, or else in `room`, which has a spare group.
const uint8_t* decode_plane(Reader& in, size_t groups, uint8_t* room);

}  // namespace pycoll::kernels::lossless

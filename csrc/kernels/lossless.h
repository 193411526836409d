// Lossless compression of arrays of numbers, whose type it infers from the bytes. docs/wire.md has the format.
#pragma once
#include "core/bytes.h"

namespace pycoll::kernels::lossless {

// Input is compressed in blocks of this size, whose byte planes stay in the second-level cache.
inline constexpr size_t kBlock = 64 << 10;

// The room that compress() needs. A block may grow before it is stored as it was.
constexpr size_t bound(size_t bytes) {
  return bytes + bytes / 16 + 1024;
}

// Returns the size of the output, or 0 if that would not be clearly smaller than the input.
size_t compress(ConstBytes in, std::byte* out);

// `out` has the original size. False if the input is damaged; `out` is then undefined, and nothing else is written.
[[nodiscard]] bool decompress(ConstBytes in, Bytes out);

}  // namespace pycoll::kernels::lossless

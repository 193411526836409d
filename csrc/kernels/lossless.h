// Lossless compression of arrays of numbers. docs/internals/wire.md has the format.
#pragma once
#include "core/bytes.h"
#include "core/dtype.h"

namespace pycoll::kernels::lossless {

// Input is compressed in blocks of this size, whose byte planes stay in the second-level cache.
inline constexpr size_t kBlock = 64 << 10;

// Returns the room that the output needs. A block may grow before it is stored as it was.
constexpr size_t bound(size_t bytes) {
  return bytes + bytes / 16 + 1024;
}

// Compresses an array, whose type it infers from the bytes. Returns the size of the output, or 0 if that would not be
// clearly smaller.
size_t compress(ConstBytes in, std::byte* out);

// Whether the type's exponent fills a byte.
constexpr bool can_pad(DType dtype) {
  return dtype == DType::f32 || dtype == DType::bf16;
}
size_t padded_size(size_t bytes, DType dtype);
// Compresses at most one block to padded_size(), and returns that, or 0 if the values do not fit. Values that fit still
// do when any of them become zero.
size_t compress_padded(ConstBytes in, DType dtype, std::byte* out);

// Decompresses into `out`, which has the original size. Returns false if the input is damaged; `out` is then undefined,
// and nothing else is written.
[[nodiscard]] bool decompress(ConstBytes in, Bytes out);

}  // namespace pycoll::kernels::lossless

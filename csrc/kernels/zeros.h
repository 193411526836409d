// Blocks of zeros, such as the rows of an embedding that have no gradient, are read once and not written.
//
// Zero means that all bits are 0, so results have the same bits with and without this shortcut. Memory that was never
// written takes no room, and reading it touches only the system's one page of zeros.
//
// The blocks are found by reading them. A hook does not know which rows of an embedding were used, and a list of them
// would have to follow every front end and checkpoint.
#pragma once
#include <algorithm>

#include "core/buffer.h"
#include "core/codec_threads.h"
#include "kernels/quantize.h"

namespace pycoll::kernels {

// Whether all bytes are 0. It is false in a dry run, which has no arrays.
bool is_zero(ConstBytes bytes);
inline bool is_zero(const float* x, Range range) {
  return is_zero(std::as_bytes(std::span(x + range.begin, range.count)));
}

// Zeroes an array like fill_with_zeros(), but does not write to blocks of host memory that are zero already.
void clear(Buffer x);
inline void clear(float* x, size_t count) {
  clear({reinterpret_cast<std::byte*>(x), count, DType::f32});
}
// Converts like convert_into(), but does not write to blocks of host memory that are zero in both arrays.
void convert_sparing_zeros(Buffer dst, ConstBuffer src);

// Calls body(block) for the blocks of kMostBlock elements in a range, which begins with one. Each consists of whole
// blocks of any quantizer, and fits the first-level cache.
void for_blocks(Range all, auto&& body) {
  for (size_t at = all.begin; at < all.end(); at += kMostBlock)
    body(Range{at, std::min<size_t>(kMostBlock, all.end() - at)});
}

// Calls on_zeros(block) for each block that is_zeros(block), and on_values(range) for the longest ranges between them.
void for_runs_of_values(Range all, auto&& is_zeros, auto&& on_values, auto&& on_zeros) {
  size_t begin = all.begin;
  for_blocks(all, [&](Range block) {
    if (!is_zeros(block)) return;
    if (begin < block.begin) on_values(Range{begin, block.begin - begin});
    on_zeros(block);
    begin = block.end();
  });
  if (begin < all.end()) on_values(Range{begin, all.end() - begin});
}

// Calls for_runs_of_values() for an encoder, on the codec's threads. A block is skipped if input and residual are zero.
void for_slices_to_encode(const float* in, const float* residual, size_t count, auto&& encode, auto&& on_zeros) {
  const auto is_zeros = [&](Range block) { return is_zero(in, block) && (!residual || is_zero(residual, block)); };
  for_parallel_slices(count, [&](Range slice) { for_runs_of_values(slice, is_zeros, encode, on_zeros); });
}

}  // namespace pycoll::kernels

// Tiles of consecutive elements, each encoded by itself in a record of known length: its largest elements with their
// positions (SparseLoCo, Sarfi et al., arXiv 2508.15706), or all of its elements in 2 bits. docs/internals/wire.md has
// the bits of a record, and tile_layout.h their offsets. Identical bits on every instruction set and on CUDA.
//
// x is in[i], or in[i] + residual[i] rounded once, a NaN as 7fc00000. A tile with room for k entries sends the k x of
// largest magnitude, in the order of topk.h, but never a zero: it has fewer entries then, and zero bits in their place.
// The values of the entries, in ascending order of their positions, are
//   32, 16 bits  f32, or bf16 rounded to nearest even
//   8, 4 bits    one block of int8 or int4 of quantize.h, rounded to nearest
//   2 bits       the sign bit, and whether |x| is above a threshold. Each of these two classes decodes to the mean of
//                its |x|, sum / count, at most 0x1.fep127 and rounded to bf16; an empty one has 0.
// The threshold is the mean of |x| over the entries. Where all elements are sent it is sqrt(sum of x * x / count),
// which is near the best one for normal and for heavy-tailed numbers. Sums are made as those of `bit` in quantize.h,
// with 0 in place of what is of the other class. If a class's sum is not finite, both means are NaN and all codes 0.
//
// The residual becomes x - decoded, rounded once, and x where nothing was sent; 0 where that is not finite.
#pragma once
#include <cstddef>

#include "kernels/quantize.h"
#include "kernels/tile_layout.h"

namespace pycoll::kernels {

// Encodes an array. `residual` is null or as long as `in`; `payload` has layout.bytes(). The rule is for tiles that
// send every element.
void encode_tiles(const TileLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule = {});

struct TileFault {
  enum Kind : uint8_t { none, scale, too_many, out_of_order, outside };
  Kind kind = none;
  uint64_t tile = 0;
};
// Returns the first record that no encoder could have written.
TileFault check_tiles(const TileLayout& layout, const std::byte* payload);

// Decodes a payload that has passed check_tiles(). Store::add leaves the elements that were not sent as they are.
void decode_tiles(Store store, const TileLayout& layout, float* out, const std::byte* payload);

}  // namespace pycoll::kernels

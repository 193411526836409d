// Uniform quantization with a variable-length code, in records of a fixed length. Each block of 4096 elements takes
// the finest step whose code fits its record. docs/internals/wire.md has the bits of a record, and elias_rule.h the
// arithmetic. Identical bits on every instruction set and on CUDA.
//
// x is in[i], or in[i] + residual[i] rounded once. The residual becomes x - decoded, rounded once. A block with an
// element that is not finite decodes to NaN, and its residual becomes 0. A FeedbackRule changes this.
#pragma once
#include <cstddef>

#include "kernels/quantize.h"
#include "kernels/values.h"

namespace pycoll::kernels {

struct EliasLayout {
  static constexpr uint32_t kBlock = 4096;
  static constexpr uint32_t kLeastWords = 64, kMostWords = 512;  // These are 0.5 and 4 bits an element.

  uint32_t words;  // 32-bit words in the record of a whole block
  uint64_t count;

  // Returns the layout of another number of elements.
  EliasLayout of(uint64_t elements) const { return {words, elements}; }
  PYCOLL_ANYWHERE uint64_t blocks() const { return (count + kBlock - 1) / kBlock; }
  PYCOLL_ANYWHERE uint32_t length_of(uint64_t block) const {
    return count - block * kBlock < kBlock ? uint32_t(count - block * kBlock) : kBlock;
  }
  // Returns the words of a block's record. A short block gets one more than its share, to hold its step.
  PYCOLL_ANYWHERE uint32_t words_for(uint32_t length) const {
    const uint32_t share = 1 + (length * words + kBlock - 1) / kBlock;
    return length == 0 ? 0 : share < words ? share : words;
  }
  PYCOLL_ANYWHERE uint64_t bytes() const { return 4 * (count / kBlock * words + words_for(uint32_t(count % kBlock))); }
};

// Encodes an array. `residual` is null or as long as `in`; `payload` has layout.bytes(). `decoded` is null, or gets
// what the payload decodes to, and may be `in`.
void encode_elias(const EliasLayout& layout, const float* in, float* residual, std::byte* payload,
                  const FeedbackRule& rule = {}, float* decoded = nullptr);

struct EliasFault {
  enum Kind : uint8_t { none, step, outside, too_long, too_large };
  Kind kind = none;
  uint64_t block = 0;
};
// Returns the first record that cannot be decoded.
EliasFault check_elias(const EliasLayout& layout, const std::byte* payload);

// Decodes a payload that has passed check_elias().
void decode_elias(Store store, const EliasLayout& layout, float* out, const std::byte* payload);

}  // namespace pycoll::kernels

// A quantizer whose scales all ranks share. Sums of its integers are exact, and so have the same bits in any order.
// A block's scale is the largest magnitude that any rank has in it, divided by the largest integer L that P ranks can
// add up in the wire's type: L = (2^(bits - 1) - 1) / P. One rank cannot encode alone, because the scales come from a
// maximum over all ranks.
#pragma once
#include "codec/codec.h"
#include "core/buffer.h"

namespace pycoll::codec {

class SharedScale final : public Codec {
 public:
  // `bits` is 8 or 16 per element. `block` is the number of elements that share a scale, at least 1.
  SharedScale(int bits, uint32_t block);
  CodecId id() const override { return CodecId::identity; }
  Properties properties() const override {
    return {.encodes_alone = false, .summed_width = size_t(bits_ / 8), .allreduce = Allreduce::shared_scale};
  }
  std::string describe() const override;
  // These two raise InvalidArgument, because there is no scale without the other ranks.
  size_t most_bytes(size_t count) const override;
  size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const override;

  int bits() const { return bits_; }
  uint32_t block() const { return block_; }
  // Returns L, or 0 if this many ranks cannot add up in so few bits.
  int largest(int ranks) const { return ((1 << (bits_ - 1)) - 1) / ranks; }

 private:
  int bits_;
  uint32_t block_;
};

// Adds `in` to the residual, after applying the rule's bound to groups of kMostBlock elements. Both are f32, in any
// memory.
void add_bounded(Buffer residual, ConstBuffer in, const kernels::FeedbackRule& rule);

// The kernels of kernels/shared_scale.h for arrays in any memory. x, scales and out are f32, and codes i8 or i16.
void absmax_into(Buffer scales, ConstBuffer x, uint32_t block);
void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest);
void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor);

}  // namespace pycoll::codec

// The top-k codec, which sends the largest elements (kernels/topk.h) as a sparse payload.
#pragma once
#include "codec/codec.h"
#include "codec/sparsity.h"

namespace pycoll::codec {

class TopK final : public Codec {
 public:
  // With `exact` it selects by select_topk, and otherwise by select_near. `format` is that of the values, one of those
  // in values.h. Raises InvalidArgument.
  TopK(Sparsity sparsity, bool exact, ValueFormat format);
  CodecId id() const override { return CodecId::topk; }
  Properties properties() const override {
    return {.is_sparse = true, .selects_globally = true, .allreduce = Allreduce::top_k};
  }
  std::string describe() const override;
  size_t most_bytes(size_t count) const override;
  size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const override;

  size_t entries(size_t count) const override { return sparsity_.of(count); }
  bool exact() const { return exact_; }
  ValueFormat format() const { return format_; }

 private:
  Sparsity sparsity_;
  bool exact_;
  ValueFormat format_;
};

}  // namespace pycoll::codec

// A few elements chosen at random, the same ones on every rank, so that no indices travel and values can be added up.
//
// k elements of `count`: one of each of k strata. Stratum j is [j * count / k, (j + 1) * count / k), rounded down; of
// its elements, the one that (word * elements) >> 32 counts from its begin is chosen, word being that of element j in
// the Philox stream kRandomStream (kernels/stratified.h) for seed and step. So indices ascend, and each element is
// chosen with a probability of k / count, but for rounding. Values are sent as they are, not scaled up: error feedback
// keeps what is not sent.
//
// A payload is u64 seed, u64 step, then the values in order of their indices (values.h). header.parameter is k. Where
// that would be longer than the array itself, the wire is an identity instead.
#pragma once
#include <cstddef>
#include <span>
#include <string>

#include "codec/codec.h"
#include "codec/sparsity.h"
#include "core/buffer.h"

namespace pycoll::codec {

class RandomK final : public Codec {
 public:
  // `format` is that of the values, one of those in values.h. Raises InvalidArgument.
  RandomK(Sparsity sparsity, uint64_t seed, ValueFormat format = ValueFormat::f32);
  CodecId id() const override { return CodecId::randomk; }
  Properties properties() const override {
    return {
        .is_sparse = true, .selects_globally = true, .summed_width = sizeof(float), .allreduce = Allreduce::random_k};
  }
  std::string describe() const override;
  size_t most_bytes(size_t count) const override;
  // The chosen elements depend on moment.step, and not on its stream or index.
  size_t encode(std::span<const float> in, float* residual, const EncodeContext& moment, Bytes wire) const override;

  size_t entries(size_t count) const override { return sparsity_.of(count); }
  uint64_t seed() const { return seed_; }
  ValueFormat format() const { return format_; }

 private:
  Sparsity sparsity_;
  uint64_t seed_;
  ValueFormat format_;
};

// Returns the bytes of a payload of k values that is not an identity.
size_t random_bytes(ValueFormat format, size_t k);

// Writes the k chosen indices in ascending order. It requires k <= count < 2^32.
void random_indices(uint64_t seed, uint64_t step, size_t count, size_t k, uint32_t* index);

// The random draw of an allreduce that sums only the chosen elements of f32 arrays, in any memory. Together with the
// array's count and the number of values, it determines those elements.
struct Draw {
  uint64_t seed, step;
};
// Moves the chosen elements of the residual, to which `in` has been added, into `values`, and leaves zeros there.
// Without a residual it copies them from `in`. If `in` has a NaN or an infinity anywhere, all values become NaN, so
// that every rank sees it, and the residual's non-finite elements are cleared.
void take_random(Draw draw, Buffer values, ConstBuffer in, Buffer residual);
// Writes the values to their chosen positions in `out`, and zeros elsewhere.
void put_random(Draw draw, Buffer out, ConstBuffer values);

// Raises TransportError unless the payload has the length that the header's entries and format give it.
void check_random_length(const WireHeader& header, ConstBytes payload, const std::string& source);

// Decode a payload into `out`, with zeros elsewhere, or add it to `acc`. Both raise TransportError before they write
// anything if header and payload do not match.
void random_into(std::span<float> out, const WireHeader& header, ConstBytes payload, const std::string& source);
void random_add(std::span<float> acc, const WireHeader& header, ConstBytes payload, const std::string& source);

}  // namespace pycoll::codec

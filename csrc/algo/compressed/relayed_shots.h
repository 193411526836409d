// The two shots of two_shot.cc with few connections: on the circulant graph in O(log P) rounds, or on a ring.
#pragma once
#include <functional>

#include "algo/compressed/compressed.h"

namespace pycoll::algo {

// Returns the number of elements for which these payloads carry values.
size_t carried(const Compression& compression, std::span<const codec::Part> parts);

// Divides an array into chunks of whole units, as equal as possible. If there are fewer units than ranks, their owners
// are evenly spaced, so that all ranks forward about as much. Rank 0 is always an owner, because predictions follow its
// schedule.
Layout spread_layout(size_t count, size_t unit, size_t ranks);

// Returns the byte ranges of these chunks' payloads, packed one after another.
Layout wires_of(const Layout& layout, const codec::Codec& codec, codec::Payloads& payloads);

// Adds the residual to the sum of `range` and applies the divisor, which gives the result that this rank encodes.
void complete_sum(Buffer sum, Range range, const Compression& compression);

class RelayedShots {
 public:
  RelayedShots(Net& net, const Layout& layout, const Compression& compression, Scratch& scratch);

  // Reduces this rank's chunk of `in` into `sums`. The residual is as long as `in`.
  void reduce_scatter(ConstBuffer in, Buffer sums);
  // Gathers every rank's `own` chunk into `out`. The residual is as long as `own`. Returns the number of elements that
  // this rank's payload carried.
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual);
  // A dense allgather that the overload below uses for the payloads.
  using DenseAllgather = std::function<void(Net&, Buffer, const Layout&, Scratch&)>;
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual, const DenseAllgather& exchange);
  void allreduce(ConstBuffer in, Buffer out);

 private:
  void add_on_two_levels(ConstBuffer in, Buffer sums);
  // Adds the peers' terms to `partial`, the sums of the blocks that this rank holds. `blocks` is its layout.
  void add_terms(ConstBuffer in, Buffer partial, const Layout& blocks);
  void add_partial_sums(Buffer partial, const Layout& blocks);
  void add_at_owners(ConstBuffer in, Buffer sums);
  void add_along_ring(ConstBuffer in, Buffer sums);
  // Returns the chunk of block i, which is chunk (rank + i) mod P.
  Range chunk(size_t block) const { return layout_[(size_t(net_.rank()) + block) % layout_.size()]; }
  codec::Report& report() { return compression_.feedback.report; }

  Net& net_;
  const Layout& layout_;
  const Compression& compression_;
  Scratch& scratch_;
  Layout wires_;  // the byte ranges of the chunks' payloads
  Stopwatch clock_;
};

}  // namespace pycoll::algo

// The two shots of two_shot.cc with few connections: on the circulant graph in O(log P) rounds, or on a ring.
#pragma once
#include <functional>

#include "algo/compressed/compressed.h"

namespace pycoll::algo {

// The elements that these payloads have values of.
size_t carried(const Compression& how, std::span<const codec::Part> parts);

// Chunks of whole units, as equal as these allow. Where units are fewer than ranks their owners are evenly apart, so
// that all ranks pass on about as much. Rank 0 is always one of them: predictions follow it.
Layout spread_layout(size_t count, size_t unit, size_t ranks);

// Where the payloads of these ranges lie if they are side by side, in bytes.
Layout wires_of(const Layout& layout, const codec::Codec& codec, codec::Payloads& payloads);

// Makes the sum of all ranks' terms of `range` the result that this rank then encodes.
void complete_sum(Buffer sum, Range range, const Compression& how);

class RelayedShots {
 public:
  RelayedShots(Net& net, const Layout& layout, const Compression& how, Scratch& scratch);

  // sums = this rank's chunk of `in`, reduced. The residual is as long as `in`.
  void reduce_scatter(ConstBuffer in, Buffer sums);
  // out = every rank's `own` chunk. The residual is as long as that. Returns the elements that this rank's payload
  // carried.
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual);
  // The same, with another dense algorithm for the payloads.
  using DenseAllgather = std::function<void(Net&, Buffer, const Layout&, Scratch&)>;
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual, const DenseAllgather& exchange);
  void allreduce(ConstBuffer in, Buffer out);

 private:
  void add_on_two_levels(ConstBuffer in, Buffer sums);
  // `partial` has the sums of the blocks that this rank holds, and `blocks` says where each lies in it.
  void add_terms(ConstBuffer in, Buffer partial, const Layout& blocks);
  void add_partial_sums(Buffer partial, const Layout& blocks);
  void add_at_owners(ConstBuffer in, Buffer sums);
  void add_along_ring(ConstBuffer in, Buffer sums);
  // Block i of a rank is chunk (rank + i) mod P.
  Range chunk(size_t block) const { return layout_[(size_t(net_.rank()) + block) % layout_.size()]; }
  codec::Report& report() { return how_.feedback.report; }

  Net& net_;
  const Layout& layout_;
  const Compression& how_;
  Scratch& scratch_;
  Layout wires_;  // of the chunks' payloads, in bytes
  Stopwatch clock_;
};

}  // namespace pycoll::algo

// Alltoall of short chunks in few rounds: a chunk for the rank d above takes one hop for each bit of d. Bruck et al.
// 1997, "Efficient algorithms for all-to-all communications in multiport message-passing systems".
// Cost of P ranks, S bytes: ceil(log2 P) rounds, in each of which a rank sends at most P/2 chunks, so about S log2(P) /
// 2 bytes. If ranks differ in what they send, an exchange of counts, 8 bytes a chunk, precedes each round.
#include <algorithm>

#include "algo/collectives.h"
#include "algo/local.h"
#include "algo/window.h"
#include "core/error.h"
#include "pattern/dissemination.h"
#include "pattern/rotation.h"

namespace pycoll::algo {
namespace {

// The chunks that a rank holds between rounds. Slot d has the one whose destination is d ranks above its source.
class Transit {
 public:
  Transit(Net& net, size_t most, DType dtype, Scratch& scratch) : net_(net), most_(most), counts_(size_t(net.size())) {
    const size_t half = counts_.size() / 2 * most;
    const Buffer memory = borrow(scratch, counts_.size() * most + 2 * half, dtype);
    outgoing_ = memory[{0, half}];
    landed_ = memory[{half, half}];
    slots_ = memory[{2 * half, counts_.size() * most}];
  }

  // Runs all rounds. next_counts(round, slots, counts) replaces the counts of the chunks that leave these slots with
  // those of the chunks that arrive.
  template <class NextCounts>
  void run(ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, NextCounts&& next_counts) {
    const pattern::Dissemination graph{net_.rank(), net_.size()};
    const pattern::Rotation rotation{graph.rank, graph.size};
    for (int d = 0; d < graph.size; ++d) {
      const ConstBuffer chunk = in[sent[size_t(rotation.to(d))]];
      counts_[size_t(d)] = chunk.count;
      copy_into(slot(d), chunk);
    }
    // Before round t, the chunk in slot d has travelled d mod 2^t ranks.
    Window window(net_, 1);
    for (int round = 0; round < graph.rounds(); ++round) {
      std::vector<int> moving;
      std::vector<uint64_t> counts;
      for (int d = 0; d < graph.size; ++d) {
        if (!(d & graph.distance(round))) continue;
        moving.push_back(d);
        counts.push_back(counts_[size_t(d)]);
      }
      const size_t leaving = for_runs(moving, [&](Buffer run, Range packed) { copy_into(outgoing_[packed], run); });
      next_counts(round, moving, counts);
      for (size_t i = 0; i < moving.size(); ++i) counts_[size_t(moving[i])] = counts[i];
      const size_t landing = for_runs(moving, [](Buffer, Range) {});
      window.exchange(graph.above(round), outgoing_[{0, leaving}], graph.below(round), landed_[{0, landing}].span());
      window.finish();
      for_runs(moving, [&](Buffer run, Range packed) { copy_into(run, landed_[packed]); });
    }
    for (int d = 0; d < graph.size; ++d) {
      const Buffer chunk = out[received[size_t(rotation.from(d))]];
      PYCOLL_CHECK_AS(TransportError, chunk.count == counts_[size_t(d)], "alltoall: ", counts_[size_t(d)],
                      " elements came from rank ", net_.world_rank(rotation.from(d)), ", wanted ", chunk.count);
      copy_into(chunk, slot(d));
    }
  }

 private:
  Buffer slot(int d) const { return slots_[{size_t(d) * most_, counts_[size_t(d)]}]; }

  // Calls body(run, its range in a message) for each contiguous run of these slots. Returns the total of their
  // elements.
  template <class Body>
  size_t for_runs(const std::vector<int>& slots, Body&& body) const {
    size_t at = 0;
    for (size_t i = 0; i < slots.size();) {
      Range run{size_t(slots[i]) * most_, 0};
      for (; i < slots.size() && size_t(slots[i]) * most_ == run.end(); ++i) run.count += counts_[size_t(slots[i])];
      body(slots_[run], Range{at, run.count});
      at += run.count;
    }
    return at;
  }

  Net& net_;
  const size_t most_;
  std::vector<size_t> counts_;  // by slot
  Buffer slots_, outgoing_, landed_;
};

}  // namespace

void bruck_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, Scratch& scratch) {
  const size_t rank = size_t(net.rank()), size = size_t(net.size());
  const Layout received = layout_of(Partition{sent[rank].count * size, size});
  Transit(net, largest_of(sent), in.dtype, scratch)
      .run(in, sent, out, received, [&](int round, const std::vector<int>& slots, std::vector<uint64_t>& counts) {
        // The slot's bits above this round's give the remaining distance to the chunk's destination.
        for (size_t i = 0; i < slots.size(); ++i)
          counts[i] = sent[(rank + (size_t(slots[i]) >> (round + 1) << (round + 1))) % size].count;
      });
}

void bruck_alltoallv(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most,
                     Scratch& scratch) {
  const pattern::Dissemination graph{net.rank(), net.size()};
  Net host = net.of_host();
  Transit(net, most, in.dtype, scratch)
      .run(in, sent, out, received, [&](int round, const std::vector<int>&, std::vector<uint64_t>& counts) {
        const std::vector<uint64_t> leaving = counts;
        host.exchange(graph.above(round), std::as_bytes(std::span(leaving)), graph.below(round),
                      std::as_writable_bytes(std::span(counts)));
        const uint64_t largest = std::ranges::max(counts);
        PYCOLL_CHECK_AS(TransportError, largest <= most, "alltoall: rank ", net.world_rank(graph.below(round)),
                        " announced ", largest, " elements, wanted at most ", most);
      });
}

}  // namespace pycoll::algo

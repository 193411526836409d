// Hierarchical allreduce: reduce-scatter inside the node, allreduce of each chunk between nodes, allgather inside the
// node. All rails are used at once, each for 1/L of the bytes. Long arrays go in blocks: while one is on its way
// between nodes, the one before is gathered and the next one reduced inside them.
//
// Cost of a node of p ranks, N nodes, L rails (L <= every p), chunk c_i = Partition{count, L}[i], 0 for i >= L, for
// each of ceil(S / (L 2 MiB)) equal blocks:
//   the rounds of ring_reduce_scatter on p, ring_allreduce on N, ring_allgather on p, one after the other
//   2S - c_r - c_(r+1) bytes sent inside the node by its rank r; by rail r also those of a ring_allreduce of c_r on N
// Sums run in ring order inside the node, then in ring order between nodes.
//
// In a job of many ranks, a level whose chunks are short takes the circulant graph, or recursive doubling, in place of
// the ring. A reduce-scatter of short chunks is one inside the node and one on each rail, and an allgather the reverse.
#include <algorithm>
#include <optional>

#include "algo/collectives.h"
#include "algo/local.h"
#include "algo/rails.h"
#include "algo/select.h"
#include "pattern/hierarchy.h"

namespace pycoll::algo {
namespace {

constexpr size_t kBlock = 2 << 20;           // for each rail: long enough to fill the link, short enough to overlap
constexpr size_t kChunkOfBlock = 128 << 10;  // for each node, at least: a ring of many nodes needs longer blocks

}  // namespace

int rails_of(const std::vector<int>& node_of) {
  return pattern::Hierarchy{node_of}.rails();
}

std::vector<int> rail_members(const std::vector<int>& node_of, int rail) {
  return pattern::Hierarchy{node_of}.across(rail);
}

bool has_even_nodes(std::span<const int> node_of) {
  const size_t each = size_t(std::ranges::count(node_of, node_of[0]));
  for (size_t rank = 0; rank < node_of.size(); ++rank)
    if (size_t(node_of[rank]) != rank / each) return false;
  return node_of.size() % each == 0;
}

bool takes_few_rounds(const Levels& levels, size_t bytes, int ranks) {
  return pattern::are_many(levels.ranks) && is_latency_bound(bytes, ranks);
}

void reduce_scatter_inside(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                           Scratch& scratch) {
  Net& node = levels.node;
  if (node.devices())
    return direct_reduce_scatter(node, in, out, layout, reduction,
                                 (node.rank() + 1) % node.size());  // the ring's order
  if (takes_few_rounds(levels, in.count * size_of(out.dtype), node.size()))
    return circulant_reduce_scatter(node, in, out, layout, reduction, scratch);
  ring_reduce_scatter(node, in, out, layout, reduction, scratch);
}

void allgather_inside(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch) {
  Net& node = levels.node;
  if (node.devices()) return direct_allgather(node, x[layout[size_t(node.rank())]], x, layout);
  if (takes_few_rounds(levels, x.bytes(), node.size())) return circulant_allgather(node, x, layout, scratch);
  ring_allgather(node, x, layout);
}

void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                                 Scratch& scratch) {
  ByRail sorted(levels, layout, in.dtype, scratch);
  sorted.reduce_scatter(in, reduction.op);
  circulant_reduce_scatter(*levels.across, sorted.own(), out, sorted.chunks(), reduction, scratch);
}

void hierarchical_allgather(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch) {
  ByRail sorted(levels, layout, x.dtype, scratch);
  const size_t node = size_t(levels.across->rank()), rank = node * size_t(levels.rails) + size_t(levels.node.rank());
  copy_into(sorted.own()[sorted.chunks()[node]], x[layout[rank]]);
  circulant_allgather(*levels.across, sorted.own(), sorted.chunks(), scratch);
  sorted.allgather(x);
}

void hierarchical_allreduce(Levels& levels, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  const size_t rails = size_t(levels.rails), block = std::max(kBlock, kChunkOfBlock * size_t(levels.nodes));
  const Partition blocks{in.count, std::max<size_t>(1, segments_of(in.count, in.dtype, block * rails))};
  // The rails share a link, so doubling, which sends more, goes by the bytes of all.
  const bool by_ring = !takes_few_rounds(levels, in.bytes() / rails, levels.nodes);
  const auto layout_of = [&](size_t b) {
    return pattern::rail_layout(blocks[b].count, levels.node.size(), levels.rails);
  };
  const auto own = [&](size_t b) { return out[blocks[b]][layout_of(b)[size_t(levels.node.rank())]]; };
  // The node's sum is only partial, so the allreduce between nodes applies the divisor.
  const auto reduce = [&](size_t b) {
    reduce_scatter_inside(levels, in[blocks[b]], own(b), layout_of(b), {reduction.op}, scratch);
  };
  const auto gather = [&](size_t b) { allgather_inside(levels, out[blocks[b]], layout_of(b), scratch); };

  // Before block b crosses, blocks up to b are reduced inside the nodes, and those before b - 1 are complete
  // everywhere.
  Scratch across_scratch = scratch.another();  // The steps inside the node use `scratch` meanwhile.
  reduce(0);
  for (size_t b = 0; b < blocks.parts; ++b) {
    std::optional<RingAllreduce> crossing;
    if (levels.across && by_ring)
      crossing.emplace(*levels.across, own(b), own(b), reduction, across_scratch);
    else if (levels.across && own(b).count)
      dense_allreduce(*levels.across, in_few_rounds(in.bytes()), own(b), own(b), reduction, scratch);
    if (b + 1 < blocks.parts) reduce(b + 1);
    if (b > 0) gather(b - 1);
    if (crossing) crossing->finish();
  }
  gather(blocks.parts - 1);
}

}  // namespace pycoll::algo

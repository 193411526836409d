// Compressed allreduce over nodes of several ranks: reduce-scatter inside the node, compressed allreduce of each chunk
// between nodes, allgather inside the node. Inside nodes bytes are cheap, and sums stay exact.
//
// Cost of a node of p ranks, N nodes, L rails: the rounds and bytes of ring_reduce_scatter and ring_allgather on p, and
// of the codec's allreduce of count / L elements on N.
//
// A compressed reduce-scatter or allgather has one dense ring inside the node for the chunks of each node, and the
// codec's operation on the N chunks of a rail. Short chunks of many ranks are sorted by rail, and take one operation
// inside the node for all nodes.
#include "algo/compressed/circulant_shots.h"
#include "algo/compressed/compressed.h"
#include "algo/local.h"
#include "algo/rails.h"
#include "algo/registry.h"
#include "algo/select.h"
#include "pattern/hierarchy.h"

namespace pycoll::algo {
namespace {

// The chunks of the ranks of one node: where they are together, and each from the begin of that.
struct NodeChunks {
  Range all;
  Layout each;
};

NodeChunks chunks_of_node(const Levels& levels, const Layout& layout, int node) {
  const auto first = layout.begin() + node * levels.node.size();
  Layout each(first, first + levels.node.size());
  for (Range& range : each) range.begin -= first->begin;
  return {{first->begin, total_of(each)}, each};
}

// The chunks of the ranks on this rank's rail, one of each node.
Layout chunks_of_rail(const Levels& levels, const Layout& layout) {
  Layout rail;
  for (size_t i = size_t(levels.node.rank()); i < layout.size(); i += size_t(levels.node.size()))
    rail.push_back(layout[i]);
  return rail;
}

// The same compression for this rank's rail, on `count` elements.
Compression on_rail(const Levels& levels, Compression how, Kind kind, size_t count) {
  how.algo = for_payloads(how.codec, kind, count, levels.across ? levels.across->size() : levels.nodes, how.asked);
  return how;
}

// An unbounded residual joins the node's sums, so that none stays in chunks that this rank does not encode.
Buffer take_residual(ConstBuffer in, const Compression& how) {
  const Buffer sums = borrow(how.sums, in.count, DType::f32);
  const Buffer residual = residual_to_add(how, {0, in.count});
  if (in.count) add_residual(sums, in, residual);
  if (residual.count) fill_with_zeros(residual);
  return sums;
}

}  // namespace

void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                                 const Compression& how, Scratch& scratch) {
  const Buffer sums = take_residual(in, how);
  if (takes_few_rounds(levels, sums.bytes(), levels.ranks)) {
    ByRail sorted(levels, layout, DType::f32, scratch);
    sorted.reduce_scatter(sums, ReduceOp::sum);
    sorted.put_own(sums);
  } else {
    for (int node = 0; node < levels.across->size(); ++node) {
      const auto [all, each] = chunks_of_node(levels, layout, node);
      if (all.count == 0) continue;
      const Buffer own = sums[all][each[size_t(levels.node.rank())]];
      reduce_scatter_inside(levels, sums[all], own, each, {ReduceOp::sum}, scratch);
    }
  }
  compressed_reduce_scatter(*levels.across, sums, out, chunks_of_rail(levels, layout),
                            on_rail(levels, how, Kind::reduce_scatter, in.count), scratch);
}

void hierarchical_allgather(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                            Scratch& scratch) {
  compressed_allgather(*levels.across, in, out, chunks_of_rail(levels, layout),
                       on_rail(levels, how, Kind::allgather, in.count), scratch);
  if (takes_few_rounds(levels, out.bytes(), levels.ranks)) {
    ByRail sorted(levels, layout, DType::f32, scratch);
    sorted.take_own(out);
    return sorted.allgather(out);
  }
  for (int node = 0; node < levels.across->size(); ++node) {
    const auto [all, each] = chunks_of_node(levels, layout, node);
    if (all.count) allgather_inside(levels, out[all], each, scratch);
  }
}

void uneven_reduce_scatter(Net& net, Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                           const Compression& how, Scratch& scratch) {
  const pattern::UnevenRails rails{*levels.uneven, layout, size_t(levels.node.rank()), size_t(levels.node.size())};
  const Buffer sums = take_residual(in, how);
  rails.for_all_chunks([&](const Layout& chunks) {
    if (rails.size == 1) return;
    const Buffer own = sums[chunks[rails.place]];
    levels.node.devices() ? reduce_scatter_inside(levels, sums, own, chunks, {ReduceOp::sum}, scratch)
                          : ring_reduce_scatter(levels.node, sums, own, chunks, {ReduceOp::sum}, scratch);
  });
  rails.for_own_rails([&](const std::vector<int>& members, const Layout& chunks, bool is_own) {
    Net rail = net.among(members);
    compressed_reduce_scatter(rail, sums, is_own ? out : out[{0, 0}], chunks,
                              on_rail(levels, how, Kind::reduce_scatter, in.count), scratch);
  });
}

// Payloads can be forwarded as they are, so they take the routes of a dense array, which balance unequal nodes.
void uneven_allgather(const Operands& o, const Compression& how) {
  how.feedback.report = {};
  if (largest_of(o.layout) == 0) return;
  const auto exchange = [&](Net& net, Buffer payloads, const Layout& layout, Scratch& scratch) {
    multilevel(Kind::allgather, {.net = net,
                                 .in = payloads[layout[size_t(net.rank())]],
                                 .out = payloads,
                                 .reduction = o.reduction,
                                 .scratch = scratch,
                                 .wide = o.wide,
                                 .layout = layout,
                                 .topology = o.topology,
                                 .node = o.node});
  };
  CirculantShots shots(o.net, o.layout, how, o.scratch);
  how.feedback.report.sent = shots.allgather(o.in, o.out, how.residual, exchange);
}

void hierarchical_compressed(Levels& levels, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch) {
  const Layout layout = pattern::rail_layout(in.count, levels.node.size(), levels.rails);
  const Range own = layout[size_t(levels.node.rank())];
  const Buffer chunk = out[{own.count ? own.begin : 0, own.count}];
  reduce_scatter_inside(levels, in, chunk, layout, {ReduceOp::sum}, scratch);
  if (levels.across) {
    Compression across = on_rail(levels, how, Kind::allreduce, chunk.count);
    // This rank's residual is of its own chunk; the rest of it stays zero.
    across.residual = how.residual.data ? how.residual[{own.count ? own.begin : 0, own.count}] : Buffer{};
    compressed_allreduce(*levels.across, chunk, chunk, across, scratch);
  }
  allgather_inside(levels, out, layout, scratch);
}

}  // namespace pycoll::algo

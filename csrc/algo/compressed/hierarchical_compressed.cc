// Compressed allreduce over nodes of several ranks: reduce-scatter inside the node, compressed allreduce of each chunk
// between nodes, allgather inside the node. Inside nodes bytes are cheap, and sums stay exact.
//
// Cost of a node of p ranks, N nodes, L rails: the rounds and bytes of ring_reduce_scatter and ring_allgather on p, and
// of the codec's allreduce of count / L elements on N.
//
// A compressed reduce-scatter or allgather has one dense ring inside the node for the chunks of each node, and the
// codec's operation on the N chunks of a rail. Short chunks of many ranks are sorted by rail, and take one operation
// inside the node for all nodes.
#include "algo/compressed/compressed.h"
#include "algo/compressed/relayed_shots.h"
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
  if (!how.owners.empty() && is_summed_by_default(how.codec, kind, how.asked)) how.algo = Algo::multilevel;
  how.link.rate /= levels.rails;
  return how;
}

// This rank's term of the node's sums. An unbounded residual joins it, so that none stays in chunks that this rank does
// not encode. It is then in `sums`, as it is for an algorithm that works in place.
ConstBuffer term_of(ConstBuffer in, Buffer sums, const Compression& how, bool in_place) {
  const Buffer residual = residual_to_add(how, {0, in.count});
  if (!residual.data && !in_place) return in;
  if (in.count) add_residual(sums, in, residual);
  if (residual.count) kernels::clear(residual);
  return sums;
}

// Only the ring sums halves as f32. The other algorithm is for short arrays.
bool sums_by_ring(const Levels& levels, size_t count) {
  return !takes_few_rounds(levels, count * sizeof(float), levels.node.size());
}

}  // namespace

void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                                 const Compression& how, Scratch& scratch) {
  const Buffer sums = borrow(how.sums, in.count, DType::f32);  // Mostly, only the chunks of this rail are touched.
  const bool is_short = takes_few_rounds(levels, sums.bytes(), levels.ranks);
  const ConstBuffer term = term_of(in, sums, how, is_short);
  if (is_short) {
    ByRail sorted(levels, layout, DType::f32, scratch);
    sorted.reduce_scatter(sums, ReduceOp::sum);
    sorted.put_own(sums);
  } else {
    for (int node = 0; node < levels.across->size(); ++node) {
      const auto [all, each] = chunks_of_node(levels, layout, node);
      if (all.count == 0) continue;
      const Buffer own = sums[all][each[size_t(levels.node.rank())]];
      const bool widens = is_half(term.dtype) && !sums_by_ring(levels, all.count);
      if (widens) kernels::convert_into(sums[all], term[all]);
      reduce_scatter_inside(levels, widens ? ConstBuffer(sums[all]) : term[all], own, each, {ReduceOp::sum}, scratch);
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
    ByRail sorted(levels, layout, out.dtype, scratch);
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
  const Buffer sums = borrow(how.sums, in.count, DType::f32);
  const ConstBuffer term = term_of(in, sums, how, false);
  rails.for_all_chunks([&](const Layout& chunks) {
    if (rails.size == 1) return;
    const Buffer own = sums[chunks[rails.place]];
    levels.node.devices() ? reduce_scatter_inside(levels, term, own, chunks, {ReduceOp::sum}, scratch)
                          : ring_reduce_scatter(levels.node, term, own, chunks, {ReduceOp::sum}, scratch);
  });
  rails.for_own_rails([&](const std::vector<int>& members, const Layout& chunks, bool is_own) {
    Net rail = net.among(members);
    compressed_reduce_scatter(rail, rails.size == 1 ? term : ConstBuffer(sums), is_own ? out : out[{0, 0}], chunks,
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
                                 .node = o.node,
                                 .has_slow_hosts = o.has_slow_hosts});
  };
  RelayedShots shots(o.net, o.layout, how, o.scratch);
  how.feedback.report.sent = shots.allgather(o.in, o.out, how.residual, exchange);
}

void hierarchical_compressed(Levels& levels, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch) {
  if (is_half(in.dtype) && !sums_by_ring(levels, in.count))
    return in_float32(in, out, how,
                      [&](ConstBuffer from, Buffer to) { hierarchical_compressed(levels, from, to, how, scratch); });
  const Layout layout = pattern::rail_layout(in.count, levels.node.size(), levels.rails);
  const Range own = layout[size_t(levels.node.rank())];
  const Buffer chunk = out[{own.count ? own.begin : 0, own.count}];
  const Buffer sums = is_half(in.dtype) ? borrow(how.wide, chunk.count, DType::f32) : chunk;
  reduce_scatter_inside(levels, in, sums, layout, {ReduceOp::sum}, scratch);
  if (levels.across) {
    Compression across = on_rail(levels, how, Kind::allreduce, chunk.count);
    // This rank's residual is of its own chunk; the rest of it stays zero.
    across.residual = how.residual.data ? how.residual[{own.count ? own.begin : 0, own.count}] : Buffer{};
    compressed_allreduce(*levels.across, sums, chunk, across, scratch);
  }
  allgather_inside(levels, out, layout, scratch);
}

}  // namespace pycoll::algo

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

// The chunks of one node's ranks: their joint range, and each chunk relative to its start.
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

// Returns the chunks of the ranks on this rank's rail, one of each node.
Layout chunks_of_rail(const Levels& levels, const Layout& layout) {
  Layout rail;
  for (size_t i = size_t(levels.node.rank()); i < layout.size(); i += size_t(levels.node.size()))
    rail.push_back(layout[i]);
  return rail;
}

// Returns the compression settings for an exchange of `count` elements on this rank's rail.
Compression on_rail(const Levels& levels, Compression compression, Kind kind, size_t count) {
  compression.algo = for_payloads(compression.codec, kind, count, levels.across ? levels.across->size() : levels.nodes,
                                  compression.asked);
  if (!compression.owners.empty() && is_summed_by_default(compression.codec, kind, compression.asked))
    compression.algo = Algo::multilevel;
  compression.link.rate /= levels.rails;
  return compression;
}

// Returns this rank's term of the node's sums. An unbounded residual is added to it and cleared, so that none stays in
// chunks that this rank does not encode. The term is in `sums` in that case, and if `in_place` is set.
ConstBuffer term_of(ConstBuffer in, Buffer sums, const Compression& compression, bool in_place) {
  const Buffer residual = residual_to_add(compression, {0, in.count});
  if (!residual.data && !in_place) return in;
  if (in.count) add_residual(sums, in, residual);
  if (residual.count) kernels::clear(residual);
  return sums;
}

// Whether the ring runs inside the node. Only it sums 16-bit floats as f32; short arrays take another algorithm.
bool sums_by_ring(const Levels& levels, size_t count) {
  return !takes_few_rounds(levels, count * sizeof(float), levels.node.size());
}

}  // namespace

void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                                 const Compression& compression, Scratch& scratch) {
  // Mostly, only the chunks of this rail are touched.
  const Buffer sums = borrow(compression.sums, in.count, DType::f32);
  const bool is_short = takes_few_rounds(levels, sums.bytes(), levels.ranks);
  const ConstBuffer term = term_of(in, sums, compression, is_short);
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
                            on_rail(levels, compression, Kind::reduce_scatter, in.count), scratch);
}

void hierarchical_allgather(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout,
                            const Compression& compression, Scratch& scratch) {
  compressed_allgather(*levels.across, in, out, chunks_of_rail(levels, layout),
                       on_rail(levels, compression, Kind::allgather, in.count), scratch);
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
                           const Compression& compression, Scratch& scratch) {
  const pattern::UnevenRails rails{*levels.uneven, layout, size_t(levels.node.rank()), size_t(levels.node.size())};
  const Buffer sums = borrow(compression.sums, in.count, DType::f32);
  const ConstBuffer term = term_of(in, sums, compression, false);
  rails.for_all_chunks([&](const Layout& chunks) {
    if (rails.size == 1) return;
    const Buffer own = sums[chunks[rails.place]];
    levels.node.devices() ? reduce_scatter_inside(levels, term, own, chunks, {ReduceOp::sum}, scratch)
                          : ring_reduce_scatter(levels.node, term, own, chunks, {ReduceOp::sum}, scratch);
  });
  rails.for_own_rails([&](const std::vector<int>& members, const Layout& chunks, bool is_own) {
    Net rail = net.among(members);
    compressed_reduce_scatter(rail, rails.size == 1 ? term : ConstBuffer(sums), is_own ? out : out[{0, 0}], chunks,
                              on_rail(levels, compression, Kind::reduce_scatter, in.count), scratch);
  });
}

// Payloads can be forwarded as they are, so they take the routes of a dense array, which balance unequal nodes.
void uneven_allgather(const Operands& o, const Compression& compression) {
  compression.feedback.report = {};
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
  RelayedShots shots(o.net, o.layout, compression, o.scratch);
  compression.feedback.report.sent = shots.allgather(o.in, o.out, compression.residual, exchange);
}

void hierarchical_compressed(Levels& levels, ConstBuffer in, Buffer out, const Compression& compression,
                             Scratch& scratch) {
  if (is_half(in.dtype) && !sums_by_ring(levels, in.count))
    return in_float32(in, out, compression, [&](ConstBuffer from, Buffer to) {
      hierarchical_compressed(levels, from, to, compression, scratch);
    });
  const Layout layout = pattern::rail_layout(in.count, levels.node.size(), levels.rails);
  const Range own = layout[size_t(levels.node.rank())];
  const Buffer chunk = out[{own.count ? own.begin : 0, own.count}];
  const Buffer sums = is_half(in.dtype) ? borrow(compression.wide, chunk.count, DType::f32) : chunk;
  reduce_scatter_inside(levels, in, sums, layout, {ReduceOp::sum}, scratch);
  if (levels.across) {
    Compression across = on_rail(levels, compression, Kind::allreduce, chunk.count);
    // This rank uses only the residual of its own chunk. The rest stays zero.
    across.residual =
        compression.residual.data ? compression.residual[{own.count ? own.begin : 0, own.count}] : Buffer{};
    compressed_allreduce(*levels.across, sums, chunk, across, scratch);
  }
  allgather_inside(levels, out, layout, scratch);
}

}  // namespace pycoll::algo

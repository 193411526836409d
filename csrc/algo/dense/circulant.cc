// Reduce-scatter and allgather on a circulant graph: optimal in rounds and in bytes, for any number of ranks. Träff
// 2024, "Optimal, non-pipelined reduce-scatter and allreduce algorithms", arXiv:2410.14234.
// Cost of P ranks, S bytes, chunk c_i of rank i, q = ceil(log2 P), b_k = skip(k) - skip(k + 1) of pattern/circulant.h:
//   reduce_scatter  q rounds   S - c_r bytes sent by rank r
//   allgather       q rounds   the sum over k < q of c_r + c_(r+1) + ... + c_(r + b_k - 1)
//   allreduce      2q rounds   both; 2S(P-1)/P where P divides the count
// Sums run in the order of the graph, not of ranks: in each round a rank adds what it received to its partial sums.
#include "pattern/circulant.h"
#include "algo/collectives.h"
#include "algo/local.h"

namespace pycoll::algo {

// Block i of a rank is chunk (rank + i) mod P.

void circulant_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                              Scratch& scratch) {
  const pattern::Circulant graph{net.rank(), net.size()};
  if (graph.size == 1) return alone(in, out, reduction);
  const auto blocks = [&](int first, int count) { return arc_of(layout, (graph.rank + first) % graph.size, count); };
  // counts the elements of blocks [0, count)
  const auto elements = [&](int count) { return count_of(blocks(0, count)); };

  // `sums` holds blocks [0, skip(1)), which remain after round 0. `spare` holds what round 0 packs, and then what later
  // rounds receive.
  const auto away = blocks(graph.skip(1), graph.blocks(0));
  const size_t held = elements(graph.skip(1)), landed = elements(graph.blocks(0));
  const Buffer memory = borrow(scratch, held + std::max({count_of(away), landed, elements(graph.blocks(1))}), in.dtype);
  const Buffer sums = memory[{0, held}], spare = memory[{held, memory.count - held}];

  // Step 0 sends from `in`; the last blocks kept get no partner if fewer leave than stay.
  net.exchange(graph.above(0), packed(in, away, spare), graph.below(0), sums[{0, landed}].span());
  if (graph.rounds() == 1) {
    kernels::reduce_into(out, sums, in[layout[size_t(graph.rank)]], reduction.op);
    return complete(out, reduction.divisor);
  }
  size_t at = 0;
  for (const Range part : blocks(0, graph.blocks(0))) {
    kernels::add_into(sums[{at, part.count}], in[part], reduction.op);
    at += part.count;
  }
  for (const Range part : blocks(graph.blocks(0), graph.skip(1) - graph.blocks(0))) {
    copy_into(sums[{at, part.count}], in[part]);
    at += part.count;
  }

  // Before round k, a rank holds blocks [0, skip(k)). The partial sums of the skip(k) ranks that hold a chunk add up to
  // its sum over all ranks.
  for (int round = 1; round < graph.rounds(); ++round) {
    const size_t kept = elements(graph.skip(round + 1)), sent = elements(graph.skip(round)) - kept;
    const Buffer received = spare[{0, elements(graph.blocks(round))}];
    net.exchange(graph.above(round), sums[{kept, sent}], graph.below(round), received.span());
    kernels::add_into(sums[{0, received.count}], received, reduction.op);
  }
  copy_into(out, sums[{0, out.count}]);
  complete(out, reduction.divisor);
}

void circulant_allgather(Net& net, Buffer x, const Layout& layout, Scratch& scratch) {
  const pattern::Circulant graph{net.rank(), net.size()};
  const auto blocks = [&](int first, int count) { return arc_of(layout, (graph.rank + first) % graph.size, count); };

  // This is the reduce-scatter in reverse. Before round k (from the last down to 0), this rank holds blocks [0, skip(k
  // + 1)).
  for (int round = graph.rounds() - 1; round >= 0; --round) {
    const auto sent = blocks(0, graph.blocks(round)), received = blocks(graph.skip(round + 1), graph.blocks(round));
    // The two do not overlap, so at most one of them goes around the end and needs the spare memory.
    const Buffer spare = borrow(scratch, std::max(count_of(sent), count_of(received)), x.dtype);
    const Buffer landed = landing(x, received, spare);
    net.exchange(graph.below(round), packed(x, sent, spare), graph.above(round), landed.span());
    unpack(x, received, landed);
  }
}

void circulant_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  const Layout layout = layout_of(Partition{in.count, size_t(net.size())});
  circulant_reduce_scatter(net, in, out[layout[size_t(net.rank())]], layout, reduction, scratch);
  circulant_allgather(net, out, layout, scratch);
}

}  // namespace pycoll::algo

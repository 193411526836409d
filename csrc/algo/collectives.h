// The dense collective algorithms. Each is a loop over a communication pattern, for any number of ranks and any count.
// These rules hold for all of them:
// - Every rank passes the same arguments, except for its data. A Layout has one range per rank, in order, without gaps.
// - `in` may be `out` (in place) where both have the same count. Otherwise they must not overlap.
// - All ranks end with the same bits. A file says so if its reductions do not run in rank order.
// - For avg, a chunk's owner divides the sum by net.size() before it sends it on. For premul_sum, the caller has
//   already scaled the input.
// - The caller widens 16-bit floats to f32, unless the algorithm rounds only once by itself (Algorithm::rounds_once).
#pragma once
#include <memory>
#include <span>

#include "core/buffer.h"
#include "core/op.h"
#include "core/partition.h"
#include "core/scratch.h"
#include "core/signature.h"
#include "transport/net.h"

namespace pycoll::algo {

struct Reduction {
  ReduceOp op;
  int divisor = 1;       // The number of contributions for avg, else 1. The rank that completes an element applies it.
  bool by_tree = false;  // The sum has the order of invariant.cc. Only the algorithms that sum_order.cc allows do this.
};

// Pointers to each rank's whole input, indexed by rank.
using Inputs = std::vector<const std::byte*>;

// ring.cc
void ring_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                         Scratch& scratch);
void ring_allgather(Net& net, Buffer x, const Layout& layout);
void ring_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// Plans the messages that ring_allreduce sends first.
void plan_ring(const Net& net, ConstBuffer in, EarlySends& early_sends);
// A ring allreduce in two phases. Its first segments travel while the caller does other work with another Scratch.
class RingAllreduce {
 public:
  RingAllreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
  ~RingAllreduce();
  void finish();

 private:
  struct State;
  std::unique_ptr<State> state_;
};

// circulant.cc
void circulant_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                              Scratch& scratch);
void circulant_allgather(Net& net, Buffer x, const Layout& layout, Scratch& scratch);
void circulant_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);

// halving.cc
void halving_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);

// invariant.cc: reduces two or more host arrays, indexed by rank, in a fixed tree order. `out` may be one of them.
void reduce_by_tree(Buffer out, std::span<const std::byte* const> inputs, Reduction reduction);

// doubling.cc
void doubling_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);

// tree.cc
void tree_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
void tree_reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction,
                 Scratch& scratch);  // out: root only
void tree_broadcast(Net& net, Buffer x, int root);
void tree_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout,
                 Scratch& scratch);  // out: root only
void tree_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout,
                  Scratch& scratch);  // in: root only

// pairwise.cc: every rank sends each chunk straight to its owner, which reduces in rank order and rounds once.
void pairwise_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                             Scratch& scratch);
void pairwise_allgather(Net& net, Buffer x, const Layout& layout);
void pairwise_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// Plans the messages that pairwise_reduce_scatter and pairwise_allreduce send first. first_segment_shown() returns the
// part of a rank's chunk that pairwise_allgather sends first.
void plan_pairwise(const Net& net, ConstBuffer in, const Layout& layout, EarlySends& early_sends);
ConstBuffer first_segment_shown(const Net& net, ConstBuffer own);
void pairwise_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received);
void pairwise_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);   // out: root only
void pairwise_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);  // in: root only

// bruck.cc: alltoalls in which other ranks forward the chunks. In bruck_alltoall, `sent` is the same on all ranks, so
// `out` gets P chunks as long as this rank's. `most` is the number of elements in the largest chunk of any rank.
void bruck_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, Scratch& scratch);
void bruck_alltoallv(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most,
                     Scratch& scratch);

// direct.cc: collectives through shared memory, which need net.shared() or net.devices(). Each rank copies its input
// block by block into its bounce buffer, where its peers read it; sums run in rank order and are rounded once.
void direct_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction);
// Sums each chunk beginning with the input of rank `first`. The higher ranks follow, and then the lower ones.
void direct_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                           int first = 0);
void direct_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout);
void direct_broadcast(Net& net, Buffer x, int root);
void direct_reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction);    // out: root only
void direct_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);   // out: root only
void direct_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);  // in: root only
// Exchanges chunks of at most `most` elements, which is the largest that any rank sends to another.
void direct_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most);

// symmetric.cc: the addresses of all ranks' arrays, in memory that every rank can reach. in[r] and out[r] belong to
// rank r, and out[r] may be null if only `in` is reachable. All ranks have entered the call, so the inputs are ready.
struct Places {
  std::vector<const std::byte*> in;
  std::vector<std::byte*> out;
  // Whether the addresses are in their owners' private memory, which peers read through SharedMemory::read(). The
  // functions that only copy accept such addresses too. single_copy.cc has the reductions for them.
  bool by_kernel = false;
  std::vector<std::shared_ptr<void>> held{};  // keeps the memory mapped
};
void symmetric_allreduce(Net& net, const Places& places, ConstBuffer in, Reduction reduction);
void symmetric_reduce_scatter(Net& net, const Places& places, Buffer out, const Layout& layout, Reduction reduction);
void symmetric_reduce(Net& net, const Places& places, Buffer out, int root, Reduction reduction);  // out: root only
void symmetric_allgather(Net& net, const Places& places, Buffer out, const Layout& layout);
void symmetric_gather(Net& net, const Places& places, Buffer out, int root, const Layout& layout);  // out: root only
void symmetric_scatter(Net& net, const Places& places, Buffer out, int root, const Layout& layout);
void symmetric_alltoall(Net& net, const Places& places, Buffer out, const Layout& layout);  // even counts
void symmetric_broadcast(Net& net, const Places& places, Buffer x, int root);

// single_copy.cc
void single_copy_allreduce(Net& net, const Places& places, ConstBuffer in, Buffer out, Reduction reduction,
                           Scratch& scratch);
void single_copy_reduce_scatter(Net& net, const Places& places, ConstBuffer in, Buffer out, const Layout& layout,
                                Reduction reduction, Scratch& scratch);

// registry.cc: runs an allreduce as a step of another algorithm, over messages and on one level. It does not take
// 16-bit floats. Algo::automatic chooses by size.
void dense_allreduce(Net& net, Algo algo, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);

// dissemination.cc
void dissemination_barrier(Net& net);
// Gathers each rank's `bytes` bytes, at x + rank * bytes, on all ranks. It takes ceil(log2 P) rounds for any P.
void dissemination_allgather(Net& net, Bytes x, size_t bytes, Scratch& scratch);

// hierarchical.cc: collectives that work inside the node, then between nodes, then inside the node again. `rails` ranks
// of each node share the links between nodes; rank i < rails of every node is in the same `across`. across is null on
// other ranks.
using Sites = std::vector<std::vector<int>>;  // The ranks of each site, with those of a node side by side.
struct Levels {
  Net node;
  Net* across;
  int rails;
  int ranks = 0, nodes = 1;  // The job's totals. With many ranks, short chunks take few rounds on both levels.
  // The sites, for an algorithm that works between them. `node` is then this rank's site, and `across` its rail.
  const Sites* sites = nullptr;
  size_t site = 0;
  const Sites* uneven = nullptr;  // The ranks of each node or site, in rank order. Null if has_even_nodes().
};
// Return the number of rails and the ranks of one rail, given the node of each rank.
int rails_of(const std::vector<int>& node_of);
std::vector<int> rail_members(const std::vector<int>& node_of, int rail);
// Whether nodes are equally large and have consecutive ranks, so that the chunks of a node are one range and every rank
// is on a rail.
bool has_even_nodes(std::span<const int> node_of);
// The steps inside a node, where GPUs read each other's memory and host arrays travel as messages. Both sum in the
// ring's order, except for host arrays that take few rounds.
void reduce_scatter_inside(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                           Scratch& scratch);
void allgather_inside(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch);
// Whether an array of this size, with a chunk for each of a level's `ranks` ranks, takes a logarithmic algorithm.
bool takes_few_rounds(const Levels& levels, size_t bytes, int ranks);
void hierarchical_allreduce(Levels& levels, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// Two-level reduce-scatter and allgather for short chunks. They require has_even_nodes().
void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                                 Scratch& scratch);
void hierarchical_allgather(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch);

}  // namespace pycoll::algo

// The algorithms: each a plain loop over a pure pattern, right for any number of ranks and any count.
//
// Rules common to all:
//   every rank calls with the same arguments but for data; a Layout has one range per rank, in order, without gaps;
//   `in` may be `out` (in place) where both are given with the same count; they may not overlap otherwise;
//   ranks end with the same bits. Where a reduction's order is not rank order the file says so.
//   avg is sum divided by net.size() on the owner of a chunk before it is passed on. premul_sum is summed: the caller
//   scaled. Halves: the caller widened them to f32 first, but for the algorithms that round once by themselves
//   (Algorithm::rounds_once).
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
  int divisor = 1;       // avg: the number of contributions, else 1. Applied once, by whoever completes an element
  bool by_tree = false;  // The sum has the order of invariant.cc. Only algorithms that sum_order.cc allows see to that.
};

// Where each rank's whole input is, by rank.
using Inputs = std::vector<const std::byte*>;

// ring.cc
void ring_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                         Scratch& scratch);
void ring_allgather(Net& net, Buffer x, const Layout& layout);
void ring_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// What it sends first.
void plan_ring(const Net& net, ConstBuffer in, EarlySends& early_sends);
// The same in two parts: its first segments travel while the caller does other things, with another Scratch.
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

// invariant.cc: of at least two inputs in host memory, by rank. `out` may be one of them.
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

// pairwise.cc: every rank sends each chunk straight to its owner, who reduces in rank order and rounds once.
void pairwise_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                             Scratch& scratch);
void pairwise_allgather(Net& net, Buffer x, const Layout& layout);
void pairwise_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// What pairwise_reduce_scatter and pairwise_allreduce send first; and of a rank's chunk, pairwise_allgather.
void plan_pairwise(const Net& net, ConstBuffer in, const Layout& layout, EarlySends& early_sends);
ConstBuffer first_segment_shown(const Net& net, ConstBuffer own);
void pairwise_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received);
void pairwise_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);   // out: root only
void pairwise_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);  // in: root only

// bruck.cc: chunks are passed on by other ranks. In the first, `sent` is the same on all ranks, so that `out` gets P
// chunks as long as this rank's. most: elements of the largest chunk of all ranks.
void bruck_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, Scratch& scratch);
void bruck_alltoallv(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most,
                     Scratch& scratch);

// direct.cc: net.shared() or net.devices() is not null. Each rank copies its input block by block into its bounce
// buffer, where its peers read it; sums run in rank order and are rounded once.
void direct_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction);
// first: the rank whose input a sum begins with; those of higher ranks follow, then those below it.
void direct_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                           int first = 0);
void direct_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout);
void direct_broadcast(Net& net, Buffer x, int root);
void direct_reduce(Net& net, ConstBuffer in, Buffer out, int root, Reduction reduction);    // out: root only
void direct_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);   // out: root only
void direct_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout);  // in: root only
// most: elements of the largest chunk that any rank sends to another.
void direct_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received, size_t most);

// symmetric.cc: every rank's arrays are in memory that all can reach: in[r] and out[r] are rank r's (out[r] may be null
// where only `in` is reachable). All ranks have entered: inputs are ready.
struct Places {
  std::vector<const std::byte*> in;
  std::vector<std::byte*> out;
  // They are private, and mean something to their owner alone: peers go through SharedMemory::read(). The functions
  // that only copy take such places too; sums of them are in single_copy.cc.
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

// registry.cc: an allreduce inside another algorithm, over messages on one level, not of halves. automatic: by size.
void dense_allreduce(Net& net, Algo algo, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);

// dissemination.cc
void dissemination_barrier(Net& net);
// Each rank's `bytes` bytes, at x + rank * bytes, reach all: ceil(log2 P) rounds, any P.
void dissemination_allgather(Net& net, Bytes x, size_t bytes, Scratch& scratch);

// hierarchical.cc: inside the node, between nodes, inside the node. `rails` ranks of each node share the links between
// nodes; rank i < rails of every node is in the same `across`. across is null on other ranks.
using Sites = std::vector<std::vector<int>>;  // The ranks of each site, with those of a node side by side.
struct Levels {
  Net node;
  Net* across;
  int rails;
  int ranks = 0, nodes = 1;  // of the job. If its ranks are many, short chunks take few rounds on both levels
  // For a row that works between sites, `node` is this rank's site, and `across` its rail over the sites.
  const Sites* sites = nullptr;
  size_t site = 0;
  const Sites* uneven = nullptr;  // The ranks of each node or site, in rank order. Null if has_even_nodes().
};
// From the node of each rank: how many rails there are, and who is in one.
int rails_of(const std::vector<int>& node_of);
std::vector<int> rail_members(const std::vector<int>& node_of, int rail);
// Whether nodes are equally large and have consecutive ranks, so that the chunks of a node are one range and every rank
// is on a rail.
bool has_even_nodes(std::span<const int> node_of);
// What it does inside the node: devices read each other's memory, hosts send messages. Both sum in the ring's order,
// but for hosts that take few rounds.
void reduce_scatter_inside(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                           Scratch& scratch);
void allgather_inside(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch);
// Whether this many bytes, in one chunk for each of `ranks` ranks of a level, take few rounds.
bool takes_few_rounds(const Levels& levels, size_t bytes, int ranks);
void hierarchical_allreduce(Levels& levels, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch);
// Of short chunks, on even nodes.
void hierarchical_reduce_scatter(Levels& levels, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                                 Scratch& scratch);
void hierarchical_allgather(Levels& levels, Buffer x, const Layout& layout, Scratch& scratch);

}  // namespace pycoll::algo

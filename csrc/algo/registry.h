// The algorithms: one row for each collective that an algorithm implements. select.h chooses among the rows.
#pragma once
#include <span>
#include <string_view>

#include "algo/collectives.h"
#include "algo/cost.h"
#include "pattern/topology.h"

namespace pycoll::algo {

struct Compression;

inline const Layout kNoLayout;

// The arguments of an algorithm. collectives.h has the rules for the arrays.
struct Operands {
  Net& net;
  ConstBuffer in;
  Buffer out;
  Reduction reduction;
  Scratch& scratch;
  Scratch* wide = nullptr;  // memory for the f32 sums of 16-bit floats that the caller has not widened
  int root = 0;
  const Layout& layout = kNoLayout;
  const Layout& received = kNoLayout;  // alltoall
  bool uneven = false;                 // the user gave counts
  size_t largest = 0;                  // alltoall: elements of the largest chunk of all ranks
  Levels* levels = nullptr;            // for a row with `two_levels`
  const pattern::Topology* topology = nullptr;
  Transport* node = nullptr;    // the transport between this node's ranks, if there is one besides `net`
  bool has_slow_hosts = false;  // slow_hosts_of() the topology
};

using Condition = bool (*)(const SelectionInput&);
constexpr bool always(const SelectionInput&) {
  return true;
}
constexpr bool never(const SelectionInput&) {
  return false;
}

struct Algorithm {
  std::string_view name;
  Kind kind;
  // The entry point. It is null for NCCL, which comm/cuda/ calls.
  void (*run)(const Operands&) = nullptr;
  // The cost model, or null if the algorithm is never chosen by cost. Over messages, the default is the cheapest row
  // that applies.
  Cost (*cost)(const SelectionInput&) = nullptr;
  // Plans the messages that it may send while the ranks compare their calls.
  void (*early_sends)(const Operands&, EarlySends&) = nullptr;
  // Whether it sums 16-bit floats in f32 and rounds once. Otherwise the caller widens them first.
  Condition rounds_once = never;
  // The precondition. Where it fails, `fallback` runs. Without a fallback, a call that names the algorithm is refused.
  Condition applies = always;
  Algo fallback = Algo::automatic;
  // Whether it may run on a fiber beside other calls, and whether it uses the host's shared buffer, which serves one
  // call at a time.
  Condition can_overlap = always, uses_host_buffer = never;
  bool two_levels = false;      // It works inside nodes and between them.
  bool uniform = true;          // All ranks do the same at the same time, so one rank's schedule predicts its duration.
  bool by_setting = true;       // PYCOLL_ALGO selects it.
  bool between_sites = false;   // Its two levels are those of sites.
  Algo algo = Algo::automatic;  // The registry numbers the names in the order of their first rows.
};

std::span<const Algorithm> algorithms();
// Returns the row of this collective and algorithm, or null if there is none.
const Algorithm* find_algorithm(Kind kind, Algo algo);
// Return the two variants that no name selects: "hierarchical" between sites, and "halving" for invariant sums of more
// than two ranks. The result is null for collectives without such a variant. With a codec, "multilevel" names the calls
// on two levels that "hierarchical" would run on one.
const Algorithm* row_between_sites(Kind kind, Algo algo);
const Algorithm* row_by_tree(Kind kind);
// Returns the variant of a flat algorithm that carries a codec's payloads between nodes, inside which data stays dense.
const Algorithm& row_between_nodes(Kind kind, Algo algo);
// The entry points of the first two variants, in dense/hierarchical_sites.cc and dense/invariant.cc.
void hierarchical_between_sites(Kind kind, const Operands& operands);
void halving_by_tree(Kind kind, const Operands& operands);
// dense/multilevel.cc. multilevel_rails() returns how many ranks of a host carry an allreduce or allgather of this
// size.
void multilevel(Kind kind, const Operands& operands);
size_t multilevel_rails(const pattern::Topology& topology, size_t bytes);
// Runs the multilevel algorithm's gather, scatter or alltoall.
void to_one_receiver(Kind kind, const Operands& operands);
// rail_alltoall.cc: runs an alltoall of host arrays without counts.
void rail_alltoall(const Operands& operands);
// Returns one more than the highest number of an algorithm.
int algo_count();
// Returns the algorithm with this name. Throws InvalidArgument, which lists the names, if there is none.
Algo parse_algo(std::string_view name);

// The entry point of a call with a codec.
void run_encoded(const Algorithm& algorithm, const Operands& operands, const Compression& compression);

}  // namespace pycoll::algo

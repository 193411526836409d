// The plan of a collective: its algorithm and its path. It is made once, and reused by calls with the same arguments.
#pragma once
#include "algo/select.h"
#include "comm/call.h"

namespace pycoll {

// What decides the order of sums, besides the nodes. The sites and the link are known only once the ranks can
// communicate.
struct SumOrder {
  std::vector<int> site_of = {};   // by rank, from 0 without gaps; empty: all are in one
  bool is_invariant = false;       // PYCOLL_INVARIANT
  bool rounds_once = false;        // PYCOLL_ROUND_ONCE
  double site_speedup = HUGE_VAL;  // SelectionInput::site_speedup
  bool is_crowded = false;         // SelectionInput::is_crowded
  LinkSpeed link = {};
};

// What a plan depends on besides the call.
struct Planning {
  int size = 1, nodes = 1;
  algo::Medium medium = algo::Medium::shared;
  Algo algo = Algo::automatic;  // PYCOLL_ALGO
  algo::Table table;
  double round_trip = 0;   // Transport::round_trip()
  bool has_mpi = false;    // Transport::offload
  bool even_nodes = true;  // algo::has_even_nodes()
  SumOrder order = {};
  int sites = 1, largest_site = 1;  // The second counts ranks.
  bool even_sites = true;
  int largest_node = 1;  // in ranks
  int slow_hosts = 0;    // algo::slow_hosts_of()

  void set_nodes(const std::vector<int>& node_of);
  void set_order(const SumOrder& wanted);
};

// Every collective starts by comparing the ranks' calls. The path says how the data moves.
enum class Path : uint8_t {
  algorithm,     // The algorithm runs after the comparison.
  eager,         // Each rank publishes its whole input with its call, and then has only local work left.
  eager_inline,  // The same in shared memory, for an input that fits into the cache line of the call's signature.
  in_handshake,  // Above 8 ranks, the handshake is itself the barrier, or sums a short array on its way.
  leaders,       // The leaders of hosts or sites run a short call for their ranks, while they compare the calls.
  gpu_codec,     // A codec's kernels exchange the payloads between the GPUs of one node.
};

struct Plan {
  // The arguments of the call.
  Kind kind = Kind::none;
  Algo asked = Algo::automatic;
  ReduceOp op = ReduceOp::sum;
  DType in_dtype = DType::u8, out_dtype = DType::u8;
  bool uneven = false, captured = false;
  int root = 0;
  size_t in_count = 0, out_count = 0;
  Device device;
  Layout layout;
  bool encoded = false;     // The call has a codec.
  bool is_reusable = true;  // The plan depends only on the arguments above.

  Signature signature{};
  const algo::Algorithm* algorithm = nullptr;
  Path path = Path::algorithm;
  bool widen = false;    // 16-bit floats are summed as float32, in scratch memory.
  bool by_tree = false;  // Reduction::by_tree
  size_t bytes = 0;      // the bytes that a rank contributes, counted as float32 if they need widening

  Algo algo() const { return algorithm->algo; }
  bool is_eager() const { return path == Path::eager || path == Path::eager_inline; }
  // Whether the runner widens the input. A codec's algorithms convert 16-bit floats on the host by themselves.
  bool widens_first() const { return widen && !(encoded && device.is_host() && path == Path::algorithm && !premul()); }
  bool premul() const { return op == ReduceOp::premul_sum && reduces(kind); }
  bool fits(const Call& call) const {
    return is_reusable && !call.compression.codec && kind == call.kind && asked == call.algo && op == call.op &&
           in_dtype == call.in.dtype && out_dtype == call.out.dtype && uneven == call.uneven && root == call.root &&
           in_count == call.in.count && out_count == call.out.count && device == call.device &&
           call.pieces_in.empty() && layout == call.layout && captured == call.is_captured();
  }
};

algo::SelectionInput selection_input_of(const Call& call, const Planning& planning);
// Whether the job fixes the order of sums, and the call's result depends on it.
bool is_invariant_sum(const Call& call, DType dtype, const Planning& planning);
Plan plan_of(const Call& call, const Planning& planning);
Signature signature_of(const Call& call);

}  // namespace pycoll

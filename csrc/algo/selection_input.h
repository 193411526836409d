// Everything that the choice of an algorithm depends on. It is the same on all ranks, so they make the same choice.
#pragma once
#include <cmath>

#include "codec/codec.h"
#include "core/signature.h"
#include "transport/transport.h"

namespace pycoll::algo {

enum class Medium : uint8_t { shared, messages };  // memory common to all ranks, or not

struct SelectionInput {
  Kind kind;
  DType dtype;
  size_t bytes;  // allreduce, broadcast, reduce: of the array; others: of all ranks' chunks together
  int ranks;
  int nodes;  // over which the ranks are spread
  Medium medium;
  bool on_device = false;  // The arrays are on CUDA devices.
  double round_trip = 0;   // Transport::round_trip()
  bool even_nodes = true;  // has_even_nodes()

  Algo asked = Algo::automatic;    // from algo=
  Algo setting = Algo::automatic;  // from PYCOLL_ALGO
  size_t contribution = bytes;     // the most bytes that any rank contributes
  // Ranks differ in the sizes of an alltoall with counts, so `bytes` is 0. So is `largest_chunk`, in bytes, until they
  // have exchanged the counts.
  bool is_alltoallv = false;
  size_t largest_chunk = 0;
  const codec::Codec* codec = nullptr;
  bool intra_node = false;    // The codec applies inside nodes too.
  bool captured = false;      // The call is captured into a CUDA graph.
  bool suits_nccl = false;    // NCCL has the type and the operator.
  bool has_mpi = false;       // The transport has an Offload.
  bool nccl_failed = false;   // NCCL was chosen, and the ranks then found that they cannot use it.
  bool is_invariant = false;  // The call is a sum whose order is fixed.
  int sites = 1;
  bool even_sites = true;  // has_even_nodes() of the sites
  int largest_site = 1;    // in ranks
  int slow_hosts = 0;      // slow_hosts_of()
  // Links inside sites were measured to be this many times as fast as those between them. Named sites have no limit.
  double site_speedup = HUGE_VAL;
  bool rounds_once = false;  // PYCOLL_ROUND_ONCE
  bool averages = false;
  int largest_node = 1;     // in ranks
  bool has_counts = false;  // The ranks' chunks may differ in length.
  bool is_crowded = false;  // Some host has more ranks than cores.
  bool is_hidden = false;   // Call::is_hidden
  LinkSpeed link = {};      // Transport::speed()

  size_t count() const { return bytes / size_of(dtype); }
  bool has_levels() const { return nodes > 1 && nodes < ranks; }
  bool has_sites() const { return sites > 1 && sites < ranks; }
  int leaders() const { return has_sites() ? sites : nodes; }  // LeaderTree::tops
  bool has_several_leaders() const { return medium == Medium::messages && leaders() > 1; }
  bool has_site_leaders() const { return has_sites() && sites != nodes; }
  bool shares_links() const { return has_several_leaders() && (has_levels() || has_sites()); }
  Algo named() const { return asked == Algo::automatic ? setting : asked; }
};

}  // namespace pycoll::algo

// What one rank does in a collective over messages: recorded from the code that would run, without peers and data.
#pragma once
#include <memory>
#include <vector>

#include "codec/codec.h"
#include "core/signature.h"
#include "transport/recorder.h"

namespace pycoll::predict {

struct Job {
  int nodes = 1, per_node = 1;  // Ranks of one node are numbered in a row.
  double round_trip = 0;        // Transport::round_trip()
  Pipeline pipeline;
  int per_host = 0;  // If not 0, each "node" is a site, whose hosts have so many ranks and share its link.
  LinkSpeed link = {};
  std::vector<int> sites = {};  // Without `per_host`: how many nodes, in a row, each site has. Empty: there is one.

  int ranks() const { return nodes * per_node; }
};

struct Collective {
  Kind kind = Kind::allreduce;  // or allgather
  size_t count = 0;             // that a rank gives
  DType dtype = DType::f32;
  Algo algo = Algo::automatic;
  std::shared_ptr<const codec::Codec> codec;  // with error feedback; null: dense
};

struct Schedule {
  Job job;
  int rank;
  Algo algo;                  // that was chosen
  std::vector<Event> events;  // from the comparison of the calls on
  int rails = 0;              // If not 0, only so many ranks of a node send to other nodes, each as rank 0 does.
};

// Raises what the collective would, such as InvalidArgument for a codec that cannot add up so many ranks.
Schedule record(const Job& job, const Collective& collective, int rank);

}  // namespace pycoll::predict

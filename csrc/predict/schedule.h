// What one rank does in a collective over messages: recorded from the code that would run, without peers and data.
#pragma once
#include <memory>
#include <vector>

#include "codec/codec.h"
#include "core/signature.h"
#include "transport/recorder.h"

namespace pycoll::predict {

struct Job {
  int nodes = 1, per_node = 1;  // A node's ranks are consecutive.
  double round_trip = 0;        // Transport::round_trip()
  Pipeline pipeline;
  int per_host = 0;  // If not 0, each "node" is a site, whose hosts have so many ranks and share its link.
  LinkSpeed link = {};
  // Without `per_host`, the number of consecutive nodes in each site. Empty means one site.
  std::vector<int> sites = {};

  int ranks() const { return nodes * per_node; }
};

struct Collective {
  Kind kind = Kind::allreduce;  // or allgather
  size_t count = 0;             // the elements that a rank contributes
  DType dtype = DType::f32;
  Algo algo = Algo::automatic;
  std::shared_ptr<const codec::Codec> codec;  // with error feedback; null: dense
};

struct Schedule {
  Job job;
  int rank;
  Algo algo;                  // the algorithm that was chosen
  std::vector<Event> events;  // beginning with the handshake
  int rails = 0;              // If not 0, only so many ranks of a node send to other nodes, each as rank 0 does.
};

// Records one rank's schedule. It raises what the collective would, such as InvalidArgument for a codec that cannot add
// up this many ranks.
Schedule record(const Job& job, const Collective& collective, int rank);

}  // namespace pycoll::predict

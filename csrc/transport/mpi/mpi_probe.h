// Measures what limits the network under an MPI.
#pragma once
#include <mpi.h>

#include <functional>
#include <vector>

namespace pycoll {

enum class MpiNetwork {
  slow,         // The link limits it.
  fast,         // The processors limit it, and long pieces cost them less than eager ones.
  low_latency,  // Messages take microseconds, as in shared memory and with RDMA.
  fast_eager,   // It is too fast for lossless compression, and eager pieces cost no more than long ones.
};

struct ProbeResult {
  MpiNetwork network;
  double rate;  // The slowest link carries at least this many bytes per second.
};

// Completes a request or throws. An idle rank is to leave its core to those that measure.
using ProbeWait = std::function<void(MPI_Request, bool is_idle)>;

// Measures the network; all ranks call it and get the same result. Only `probers` send, so that each has its host's
// link to itself.
ProbeResult probe_network(MPI_Comm comm, const std::vector<int>& probers, const ProbeWait& wait);

}  // namespace pycoll

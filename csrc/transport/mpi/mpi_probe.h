// Measures what limits the network under an MPI.
#pragma once
#include <mpi.h>

#include <functional>

namespace pycoll {

enum class MpiNetwork {
  slow,         // The link limits it.
  fast,         // The processors limit it, or the link has at least 20 Gbit/s.
  low_latency,  // Messages take microseconds, as in shared memory and with RDMA.
};

struct ProbeResult {
  MpiNetwork network;
  double rate;  // The slowest rank sent so many bytes a second in the best turn.
};

// Collective, with the same result on all ranks. `wait` completes a request or throws.
ProbeResult probe_network(MPI_Comm comm, const std::function<void(MPI_Request)>& wait);

}  // namespace pycoll

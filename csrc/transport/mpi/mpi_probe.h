// Measures whether the network under an MPI is so fast that the processors limit it.
#pragma once
#include <mpi.h>

#include <functional>

namespace pycoll {

struct ProbeResult {
  bool is_fast;
  double rate;  // The slowest rank sent so many bytes a second in the best turn.
};

// Collective, with the same result on all ranks. `wait` completes a request or throws.
ProbeResult probe_network(MPI_Comm comm, const std::function<void(MPI_Request)>& wait);

}  // namespace pycoll

// Measures whether the network under an MPI is so fast that the processors limit it.
#pragma once
#include <mpi.h>

#include <functional>

namespace pycoll {

// Collective, with the same result on all ranks. `wait` completes a request or throws.
bool probe_is_fast(MPI_Comm comm, const std::function<void(MPI_Request)>& wait);

}  // namespace pycoll

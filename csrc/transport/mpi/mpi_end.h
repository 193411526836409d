// A barrier before MPI_Finalize, which would wait even for dead ranks. This barrier can detect them.
#pragma once
#include <string>

namespace pycoll {

class MpiLink;

// Waits for all ranks of the link, by default for as long as they live. Returns "" once all have arrived or `seconds`
// are over, otherwise the obstacle: "rank 2 exited or was killed before the others were done".
std::string last_barrier(MpiLink& link, double seconds = 3e9);

}  // namespace pycoll

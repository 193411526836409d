// MPI's life in this process, which pycoll shares with the program and its other libraries.
#pragma once
#include <mpi.h>

#include <functional>
#include <vector>

#include "transport/mpi/mpi_link.h"

namespace pycoll {

struct MpiState {
  bool is_initialized = false, is_finalized = false;
  bool has_threads = false;  // Any thread may call MPI at any time.
  bool may_call = false;     // This thread may, through PYCOLL_MPI.
};
MpiState mpi_state();
// Initializes MPI unless the program has.
void initialize_mpi();

// `comm` becomes the link's own. A link lives as long as its process.
MpiLink* add_link(MPI_Comm comm, liveness::Timeouts timeouts);
// Once Python has ended, waits for the other ranks, and finalizes MPI within `seconds` if pycoll has initialized it.
// Until then destructors and exit handlers can use MPI, and mpi4py can abort the job. Without `waits` it does neither.
void end_mpi_at_exit(bool waits, double seconds, bool warns);
// Does now what that has arranged, for a process that leaves by _exit().
void end_mpi();

// A communicator of some ranks of `parent`, in the order given. Called by these ranks alone. look() is called now and
// then, and ends the wait by an exception.
MPI_Comm create_group(MPI_Comm parent, std::vector<int> ranks, int tag, const std::function<void()>& look);

}  // namespace pycoll

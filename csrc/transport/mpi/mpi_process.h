// Initialization and finalization of MPI, which pycoll shares with the program and its other libraries.
#pragma once
#include <mpi.h>

#include <functional>
#include <vector>

#include "transport/mpi/mpi_link.h"

namespace pycoll {

struct MpiState {
  bool is_initialized = false, is_finalized = false;
  bool has_threads = false;  // Any thread may call MPI at any time.
  bool may_call = false;     // This thread may call MPI through PYCOLL_MPI.
};
MpiState mpi_state();
// Initializes MPI unless the program has.
void initialize_mpi();

// Creates a link that takes ownership of `comm`. A link lives as long as its process.
MpiLink* add_link(MPI_Comm comm, liveness::Timeouts timeouts);
// Registers an exit handler that, after Python has ended, waits for the other ranks and finalizes MPI within `seconds`
// if pycoll has initialized it. Until then destructors and exit handlers can use MPI, and mpi4py can abort the job.
// Without `waits` it does neither. With `must_finalize`, exit code 0 becomes 1 if MPI_Finalize is skipped.
void end_mpi_at_exit(bool waits, double seconds, bool warns, bool must_finalize);
// Waits and finalizes as end_mpi_at_exit() has specified, but now, for a process that leaves by _exit().
void end_mpi();

// Creates a communicator of some ranks of `parent`, in the order given. Only these ranks call it. check_abort() is
// called periodically and may end the wait by throwing.
MPI_Comm create_group(MPI_Comm parent, std::vector<int> ranks, int tag, const std::function<void()>& check_abort);

}  // namespace pycoll

// Wrappers of MPI_Isend and MPI_Test for jobs that survive the death of a rank.
#pragma once
#include <dlfcn.h>
#include <mpi.h>

namespace pycoll {

// Whether Open MPI runs with ULFM, however that was configured. MPI must be initialized.
inline bool survives_deaths() {
#if defined(OPEN_MPI)
  static const bool survives = [] {
    // Open MPI 4 has the same ABI, but its header lacks MPI_FT and its library aborts on that key.
    constexpr int kFaultTolerance = MPI_WIN_MODEL + 1;
    if (!dlsym(RTLD_DEFAULT, "MPIX_Comm_revoke")) return false;
    int* enabled = nullptr;
    int there = 0;
    return MPI_Comm_get_attr(MPI_COMM_WORLD, kFaultTolerance, &enabled, &there) == MPI_SUCCESS && there && *enabled;
  }();
  return survives;
#else
  return false;
#endif
}

// Starts a nonblocking send. Open MPI 5.0 crashes in MPI_Isend to a rank whose connection has just broken: its short
// cut for small messages looks for a device that is gone (github.com/open-mpi/ompi/issues/13068). Persistent requests
// do not take the short cut.
inline int start_send(const void* data, int bytes, int rank, int tag, MPI_Comm comm, MPI_Request* request) {
  if (!survives_deaths()) return MPI_Isend(data, bytes, MPI_BYTE, rank, tag, comm, request);
  const int code = MPI_Send_init(data, bytes, MPI_BYTE, rank, tag, comm, request);
  return code == MPI_SUCCESS ? MPI_Start(request) : code;
}

// Tests a request, and sets it to MPI_REQUEST_NULL once it has ended, even if it is persistent.
inline int poll_request(MPI_Request* request, int* done, MPI_Status* status) {
  const int code = MPI_Test(request, done, status);
  if ((code != MPI_SUCCESS || *done) && *request != MPI_REQUEST_NULL) MPI_Request_free(request);
  return code;
}

}  // namespace pycoll

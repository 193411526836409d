// MPI_Isend and MPI_Test, where a rank may die and the others live on.
#pragma once
#include <mpi.h>

#include <cstdlib>

namespace pycoll {

// True if mpirun was started --with-ft ulfm.
inline bool survives_deaths() {
#if defined(OPEN_MPI)
  static const bool survives = std::getenv("OMPI_MCA_mpi_ft_enable") != nullptr;
  return survives;
#else
  return false;
#endif
}

// Open MPI 5.0 crashes in MPI_Isend to a rank whose connection has just broken: its short cut for small messages looks
// for a device that is gone (github.com/open-mpi/ompi/issues/13068). Persistent requests do not take the short cut.
inline int start_send(const void* data, int bytes, int rank, int tag, MPI_Comm comm, MPI_Request* request) {
  if (!survives_deaths()) return MPI_Isend(data, bytes, MPI_BYTE, rank, tag, comm, request);
  const int code = MPI_Send_init(data, bytes, MPI_BYTE, rank, tag, comm, request);
  return code == MPI_SUCCESS ? MPI_Start(request) : code;
}

// Afterwards a request that has ended is MPI_REQUEST_NULL, also a persistent one.
inline int poll_request(MPI_Request* request, int* done, MPI_Status* status) {
  const int code = MPI_Test(request, done, status);
  if ((code != MPI_SUCCESS || *done) && *request != MPI_REQUEST_NULL) MPI_Request_free(request);
  return code;
}

}  // namespace pycoll

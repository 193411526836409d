// algo="mpi": the MPI library's nonblocking collectives, on a communicator that a group makes at its first such call.
#pragma once
#include <mpi.h>

#include <vector>

#include "core/scratch.h"
#include "transport/mpi/mpi_link.h"
#include "transport/offload.h"

namespace pycoll {

class MpiCollectives final : public Offload {
 public:
  // Sets up the collectives of a group whose members have `ranks` in the link. `hash` is the same on all of them, and
  // tells groups apart. With `zero_copy`, MPI gets the caller's arrays, and may still access them after a failure.
  MpiCollectives(MpiLink& link, std::vector<int> ranks, uint32_t hash, bool zero_copy)
      : link_(link), ranks_(std::move(ranks)), hash_(hash), zero_copy_(zero_copy) {}
  ~MpiCollectives() override { close(false); }

  void run(const Collective& collective, Transport& transport, Deadline deadline) override;
  // Frees the communicator, unless that could wait for a lost rank. No collective may be running.
  void close(bool has_failed);

 private:
  // The arguments that MPI uses until its request completes.
  struct Arguments {
    const std::byte* in = nullptr;
    std::byte* out = nullptr;
    std::shared_ptr<void> owners[2];
    std::vector<int> counts[2], offsets[2];  // for Collective::layout and Collective::received
    MPI_Request request = MPI_REQUEST_NULL;
  };

  void place_arrays(ConstBytes in, Bytes out);
  int start(const Collective& collective);
  void wait(Transport& transport, Deadline deadline);

  const ForkDetector birth_;
  MpiLink& link_;
  const std::vector<int> ranks_;
  const uint32_t hash_;
  const bool zero_copy_;
  MPI_Comm comm_ = MPI_COMM_NULL;
  Scratch in_, out_;
  std::unique_ptr<Arguments> arguments_ = std::make_unique<Arguments>();
};

}  // namespace pycoll

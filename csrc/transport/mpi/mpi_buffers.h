// Staging buffers, which MPI gets in place of the arrays of a group's messages. MPI cannot cancel a send or a matched
// receive, and a freed request still runs, so an abandoned request keeps its buffer here until MPI completes it.
#pragma once
#include <mpi.h>

#include <array>
#include <cstddef>
#include <deque>
#include <memory>
#include <vector>

namespace pycoll {

// One MPI message.
struct MpiPiece {
  std::unique_ptr<std::byte[]> buffer;  // null where MPI accesses the memory in place
  size_t bytes = 0;
  MPI_Request request = MPI_REQUEST_NULL;
  size_t header = 0;    // bytes before the piece, of the header that it travels with
  size_t capacity = 0;  // of the buffer
};

// Every call needs the link's mutex.
class MpiBuffers {
 public:
  // `spare` bytes follow, which do not count as used since most are never written.
  MpiPiece take(size_t bytes, size_t spare = 0);
  // The piece's request has completed.
  void give_back(MpiPiece piece);
  // Nobody waits for the request any more. Without a request the piece has failed, and its buffer is never reused:
  // data for it may still be in transit.
  void abandon(MpiPiece piece);
  // Recycles the buffers of abandoned requests that have completed. It stops at the first that has not, so it is cheap.
  void collect();
  // MPI_Finalize wants no requests left. Their buffers stay.
  void free_requests();
  // Whether so much is in use that queues should stage less.
  bool is_scarce() const { return used_ >= kBudget; }

 private:
  static constexpr size_t kBudget = 32 << 20;  // bytes in use, and bytes kept for reuse

  void recycle(MpiPiece piece);

  std::array<std::vector<std::unique_ptr<std::byte[]>>, 32> free_;  // by the logarithm of their size
  std::deque<MpiPiece> abandoned_;
  std::vector<MpiPiece> retired_;
  size_t used_ = 0, kept_ = 0;
};

}  // namespace pycoll

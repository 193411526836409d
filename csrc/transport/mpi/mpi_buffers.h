// Staging buffers, and the memory of abandoned requests. MPI cannot cancel a send or a matched receive, and a freed
// request still runs, so an abandoned request keeps its memory here until MPI completes it.
#pragma once
#include <mpi.h>

#include <array>
#include <cstddef>
#include <deque>
#include <memory>
#include <utility>
#include <vector>

namespace pycoll {

// One MPI message.
struct MpiPiece {
  std::unique_ptr<std::byte[]> buffer;  // null where MPI accesses the memory in place
  size_t bytes = 0;
  MPI_Request request = MPI_REQUEST_NULL;
  size_t header = 0;                      // bytes of the header that precedes the piece
  size_t capacity = 0;                    // the size of the buffer
  size_t counted = 0;                     // the bytes that count as in use
  std::shared_ptr<void> owner = nullptr;  // keeps memory alive that MPI accesses in place
  std::byte* landing = nullptr;           // where a receive writes
  size_t received = 0;                    // bytes
  bool is_exposed = false;                // MPI accesses memory that the caller relies on after a failure.
  bool is_unconfirmed = false;            // Its confirmation has yet to be sent or received.
};

// A pool of staging buffers. Every call needs the link's mutex.
class MpiBuffers {
 public:
  // Returns a piece with a buffer of `bytes + spare` bytes. The spare ones, mostly never written, do not count as used.
  MpiPiece take(size_t bytes, size_t spare = 0);
  // Recycles the buffer of a piece whose request has completed.
  void give_back(MpiPiece&& piece);
  // Takes over a piece whose request nobody waits for any more. Without a request the piece has failed, and its memory
  // is never reused:
  // data for it may still be in transit.
  void abandon(MpiPiece&& piece);
  // Recycles the buffers of abandoned requests that have completed. It stops at the first that has not, so it is cheap.
  void collect();
  bool has_abandoned() const { return !abandoned_.empty() || !released_.empty(); }
  // Returns the owners that collect() no longer needs. Dropping one may take Python's lock, so the mutex must not be
  // held then.
  std::vector<std::shared_ptr<void>> take_released() { return std::exchange(released_, {}); }
  // Frees the abandoned requests, as MPI_Finalize requires, but keeps their memory.
  void free_requests();
  // Whether so much is in use that queues should stage less.
  bool is_scarce() const { return used_ >= kBudget; }

 private:
  static constexpr size_t kBudget = 32 << 20;  // bytes in use, and bytes kept for reuse

  void recycle(MpiPiece& piece);

  std::array<std::vector<std::unique_ptr<std::byte[]>>, 32> free_;  // by the logarithm of their size
  std::deque<MpiPiece> abandoned_;
  std::vector<MpiPiece> retired_;
  std::vector<std::shared_ptr<void>> released_;
  size_t used_ = 0, kept_ = 0;
};

}  // namespace pycoll

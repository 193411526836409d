// What the ranks of one communicator share: memory of the host, pinned, with a place for each.
#pragma once
#include <atomic>
#include <cstddef>
#include <memory>
#include <string>

#include "device/nccl_library.h"

#define NCCL_API extern "C" __attribute__((visibility("default"))) pycoll::Nccl::Result

namespace nccl_stand_in {

using Result = pycoll::Nccl::Result;
// Of the errors that NCCL has, those that are used here.
constexpr Result kSystemError{2}, kInvalidUsage{5}, kRemoteError{6};

constexpr size_t kPiece = 1 << 20;  // bytes of an array that a rank has in its place at a time
constexpr int kRanksMost = 16;

// What STAND_IN_NCCL says is to go wrong: "never" (a communicator is never ready), "late" (an operation fails when all
// have been told that it is under way: each but the first), "hangs" (no operation ends), "wrong" (a bit of each result
// is), "refuses" (each operation fails at once), or a version to pretend.
std::string trouble();

struct Place {
  alignas(64) std::atomic<uint64_t> arrived;  // how often
  char device[32];
  alignas(4096) std::byte gives[kPiece];
  std::byte gets[kPiece];
};

struct Communicator {
  int rank = 0, ranks = 0;
  Place* places = nullptr;
  std::atomic<Result> state{Result::in_progress};
  std::atomic<int> looks{0};  // until the state is told
  std::atomic<bool> aborted{false};
  int operations = 0;

  Place& own() const { return places[rank]; }
  // Waits until all ranks have come here; false if it was aborted before.
  bool meet();
};

// The communicator that a handle means, which lives on while its streams use it.
std::shared_ptr<Communicator> at(pycoll::Nccl::Comm handle);
// Whether a call may be made now: the one before is done.
Result begin(Communicator& comm);
// What a call that has begun returns.
Result end(Communicator& comm);

}  // namespace nccl_stand_in

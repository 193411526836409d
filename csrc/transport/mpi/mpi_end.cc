#include "transport/mpi/mpi_end.h"

#include <sched.h>

#include "core/deadline.h"
#include "core/interrupt.h"
#include "pattern/dissemination.h"
#include "transport/mpi/mpi_link.h"
#include "transport/mpi/mpi_request.h"

namespace pycoll {
namespace {

constexpr int kTag = 1;              // see mpi_link.cc
constexpr int kYields = 1000;        // before the first rest
constexpr double kLookAtEnd = 0.02;  // seconds between two checks of the peer
constexpr double kStopped = 10;      // seconds that a stopped process gets to go on

std::string end_of(int rank) {
  return concat("rank ", rank, " exited or was killed before the others were done");
}

// Waits until both requests are done, and returns the obstacle or "". The receive is from `rank`.
std::string wait_for(MpiLink& link, int rank, MPI_Request (&requests)[2], Deadline deadline) {
  const auto ended = [&] {  // 1, 0, or -1 for an error
    const std::lock_guard lock(link.mutex());
    int done = 0;
    for (MPI_Request& request : requests) {
      if (poll_request(&request, &done, MPI_STATUS_IGNORE) != MPI_SUCCESS) return -1;
      if (!done) return 0;
    }
    return 1;
  };
  double stopped = 0;
  for (int turn = 0;; ++turn) {
    if (const int done = ended(); done != 0) return done > 0 ? "" : end_of(rank);
    if (turn < kYields) {
      sched_yield();
      continue;
    }
    if (deadline.passed()) return "";
    rest(kLookAtEnd / 10);
    if (turn % 10) continue;
    poll_interrupt();
    const MpiLink::ProcessLiveness life = link.look_at(rank, Note{});
    stopped = life == MpiLink::ProcessLiveness::stopped ? stopped + kLookAtEnd : 0;
    if (life == MpiLink::ProcessLiveness::alive || (life == MpiLink::ProcessLiveness::stopped && stopped < kStopped))
      continue;
    if (life == MpiLink::ProcessLiveness::silent && !link.is_past_patience(rank)) continue;
    // What it sent before its end may just have come.
    if (ended() > 0) return "";
    return life == MpiLink::ProcessLiveness::gone
               ? end_of(rank)
               : concat("rank ", rank, life == MpiLink::ProcessLiveness::stopped ? " is stopped" : " is silent");
  }
}

}  // namespace

// Runs a dissemination barrier, after whose last round every rank has heard from all.
std::string last_barrier(MpiLink& link, double seconds) {
  const Deadline deadline = Deadline::after(seconds);
  const pattern::Dissemination graph{link.rank(), link.size()};
  for (int round = 0; round < graph.rounds(); ++round) {
    const int to = graph.above(round), from = graph.below(round);
    MPI_Request requests[2] = {MPI_REQUEST_NULL, MPI_REQUEST_NULL};
    {
      const std::lock_guard lock(link.mutex());
      if (MPI_Irecv(nullptr, 0, MPI_BYTE, from, kTag, link.comm(), &requests[0]) != MPI_SUCCESS) return end_of(from);
      if (start_send(nullptr, 0, to, kTag, link.comm(), &requests[1]) != MPI_SUCCESS) return end_of(to);
    }
    if (const std::string obstacle = wait_for(link, from, requests, deadline); !obstacle.empty()) return obstacle;
  }
  return "";
}

}  // namespace pycoll

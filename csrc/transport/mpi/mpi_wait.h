// The polling loop for MPI, which has no sleep that a message would end. It yields to the kernel's network threads,
// since a sleeping rank would wait for a scheduler tick.
#pragma once
#include <sched.h>

#include <algorithm>

#include "core/interrupt.h"
#include "transport/transport.h"

namespace pycoll {

inline constexpr double kDying = 1.5;  // seconds to wait for a peer's death to show after an MPI error

// Polls until ready(), and raises as Transport::wait() does. `peer` is awaited, and may be kAnySource. The first
// `spins` polls do not yield the core. look_around() raises failures, and says whether data has moved, which ends the
// sleeps. pause() gives the seconds for which no poll is needed, or 0.
void wait_for_mpi(Transport& transport, auto&& ready, int peer, Deadline deadline, int spins, auto&& look_around,
                  auto&& pause) {
  constexpr int kYields = 6000;            // polls before the first sleep
  constexpr int kFewYields = 8;            // between clock reads; on a crowded core each lasts a time slice
  constexpr double kCheckInterval = 0.02;  // seconds between two checks for failures
  for (int i = 0; i < spins; ++i) {
    if (ready()) return;
    transport.run_progress_hook();
  }
  Deadline next_check = Deadline::after(kCheckInterval);
  for (int polls = 0; !ready(); polls = std::min(polls + 1, 5 * kYields)) {
    transport.run_progress_hook();
    if (ready()) return;  // Open MPI reports only in the next test what one has received.
    if (const double seconds = pause(); seconds > 0) {
      rest(seconds);
    } else {
      sched_yield();
      if (polls > kYields) rest(1e-6 * std::min(200, polls / 150));
      if (polls < kYields && polls % kFewYields) continue;
    }
    if (!next_check.passed()) continue;
    next_check = Deadline::after(kCheckInterval);
    if (look_around()) polls = 0;
    transport.peers().poll_long_wait();
    if (transport.peers().is_overdue(deadline) && !ready()) transport.peers().expire({peer});
  }
}

}  // namespace pycoll

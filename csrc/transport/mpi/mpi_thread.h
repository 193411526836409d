// MPI's main thread, if pycoll initializes MPI. MPI_Init has no deadline, so the caller's thread cannot make that call.
#pragma once
#include <functional>
#include <future>

namespace pycoll {

// The thread starts with its first task, runs its tasks in order, and lives as long as the process.
std::future<void> post_to_mpi_thread(std::function<void()> task);

// For a task that has found MPI below MPI_THREAD_SERIALIZED: from now on, other threads hand their calls to this one.
void funnel_mpi_calls();
// Whether the calling thread has to do that.
bool must_funnel();

// What `calls` returns. Handing them to MPI's main thread adds no wait to their own.
template <class Calls>
auto funneled(Calls calls) {
  if (!must_funnel()) return calls();
  decltype(calls()) result{};
  post_to_mpi_thread([&] { result = calls(); }).get();
  return result;
}

}  // namespace pycoll

// MPI's main thread, if pycoll initializes MPI. MPI_Init has no deadline, so the caller's thread cannot make that call.
#pragma once
#include <functional>
#include <future>

namespace pycoll {

// Queues a task for MPI's main thread, which starts on first use, runs tasks in order and lives as long as the process.
std::future<void> post_to_mpi_thread(std::function<void()> task);

// Makes other threads hand their MPI calls to the main thread. Its task calls this below MPI_THREAD_SERIALIZED.
void funnel_mpi_calls();
// Whether the calling thread has to hand its MPI calls to the main thread.
bool must_funnel();

// Runs `calls`, on MPI's main thread if necessary, and returns their result. The handover adds no wait to their own.
template <class Calls>
auto funneled(Calls calls) {
  if (!must_funnel()) return calls();
  decltype(calls()) result{};
  post_to_mpi_thread([&] { result = calls(); }).get();
  return result;
}

}  // namespace pycoll

#include "transport/mpi/mpi_process.h"

#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <future>
#include <system_error>
#include <thread>

#include "core/cuda_context.h"
#include "core/interrupt.h"
#include "transport/transport.h"

namespace pycoll {
namespace {

struct MpiProcess {
  const ForkDetector birth;
  std::mutex mutex;  // It guards `links`.
  std::vector<MpiLink*> links;
  std::atomic<MpiLink*> first{nullptr};
  std::atomic<int> making{0};         // threads that are inside create_group()
  std::atomic<bool> owns_mpi{false};  // pycoll has initialized it
  double seconds = 0;
  bool waits = true, warns = true, must_finalize = false;
};

// Never destroyed, because it is used while the process exits.
MpiProcess& process() {
  static auto* const state = new MpiProcess;
  return *state;
}

std::vector<MpiLink*> links() {
  const std::lock_guard lock(process().mutex);
  return process().links;
}

template <class Work>
auto run_detached(const char* what, Work work) {
  std::packaged_task<decltype(work())()> task(std::move(work));
  auto result = task.get_future();
  try {
    std::thread(std::move(task)).detach();
  } catch (const std::system_error& refused) {
    throw TransportError(concat(what, " could not have a thread: ", refused.what()));
  }
  return result;
}

// Calls MPI_Finalize. With `all_came`, MpiLink::end() has seen all ranks of the job, but one may still die. Otherwise
// some may be working.
void finalize(bool all_came) {
  MpiProcess& state = process();
  for (const Deadline moment = Deadline::after(0.3); state.making != 0 && !moment.passed(); std::this_thread::yield()) {
  }
  if (state.making != 0) return;  // It would wait for a group that is never made.
  const std::future<void> finalized = post_to_mpi_thread([] { MPI_Finalize(); });
  if (!all_came) return finalized.wait();
  if (finalized.wait_for(Deadline::Seconds(state.seconds)) == std::future_status::ready) return;
  std::fprintf(stderr, "pycoll: MPI_Finalize has not returned for %g s; this process ends without it\n", state.seconds);
  std::fflush(nullptr);
  _exit(1);
}

// Ends the links in the order in which MPI_Finalize would. Returns true if all their ranks have arrived.
bool end_links() {
  const MpiProcess& state = process();
  const std::vector<MpiLink*> all = links();
  std::string obstacle;
  for (auto link = all.rbegin(); state.waits && obstacle.empty() && link != all.rend(); ++link)
    obstacle = (*link)->end();
  if (state.warns && !obstacle.empty())
    std::fprintf(stderr, "pycoll: %s, so MPI_Finalize is skipped\n", obstacle.c_str());
  for (MpiLink* const link : all) link->stop();
  return state.waits && obstacle.empty();
}

void handle_exit(int code, void*) {
  const MpiProcess& state = process();
  end_mpi();
  if (code != 0 || !state.must_finalize || !state.owns_mpi || state.birth.in_fork() || mpi_state().is_finalized) return;
  std::fflush(nullptr);
  _exit(1);
}

// A program that ignores the thread level calls MPI on its first thread, so a funneled poll is safe while that waits.
void poll_mpi() {
  const auto poll = [] { process().first.load()->make_progress(); };
  if (!must_funnel()) return poll();
  if (syscall(SYS_gettid) == getpid()) post_to_mpi_thread(poll).get();
}

}  // namespace

MpiState mpi_state() {
  int is_initialized = 0, is_finalized = 0, level = 0, is_main = 0;
  MPI_Initialized(&is_initialized);
  MPI_Finalized(&is_finalized);
  if (!is_initialized || is_finalized) return {bool(is_initialized), bool(is_finalized)};
  PYCOLL_MPI(MPI_Query_thread(&level));
  PYCOLL_MPI(MPI_Is_thread_main(&is_main));
  return {true, false, level >= MPI_THREAD_MULTIPLE, level >= MPI_THREAD_SERIALIZED || is_main};
}

// The thread that initializes MPI has to finalize it. The caller's may be gone by then, so MPI gets its own.
void initialize_mpi() {
  MpiProcess& state = process();
  static std::mutex initializing;
  const std::lock_guard lock(initializing);
  if (mpi_state().is_initialized) return;
  const auto initialize = [gpu = CudaContext()] {
    gpu.enter();  // Some MPIs bind to the GPU that is selected when they start.
    int level = 0;
    PYCOLL_MPI(MPI_Init_thread(nullptr, nullptr, MPI_THREAD_MULTIPLE, &level));
    if (level < MPI_THREAD_SERIALIZED) funnel_mpi_calls();
    // Duplicating this communicator is to raise, not abort. MPI 3 also reports the errors of calls without one here.
    MPI_Comm_set_errhandler(MPI_COMM_WORLD, MPI_ERRORS_RETURN);
  };
  post_to_mpi_thread(initialize).get();
  state.owns_mpi = true;
}

MpiLink* add_link(MPI_Comm comm, liveness::Timeouts timeouts) {
  auto* const link = new MpiLink(comm, timeouts);
  const std::lock_guard lock(process().mutex);
  process().links.push_back(link);
  process().first = process().links.front();
  set_mpi_progress_hook(poll_mpi);
  return link;
}

void end_mpi() {
  if (process().birth.in_fork() || mpi_state().is_finalized) return;
  if (!funneled(end_links) || !process().owns_mpi) return;
  int ranks = 0;
  funneled([&] { return MPI_Comm_size(MPI_COMM_WORLD, &ranks); });
  finalize(std::ranges::any_of(links(), [&](MpiLink* link) { return link->size() == ranks; }));
}

// Registered this late, the handler runs before the destructors of any library's static objects.
void end_mpi_at_exit(bool waits, double seconds, bool warns, bool must_finalize) {
  process().waits = waits;
  process().seconds = seconds;
  process().warns = warns;
  process().must_finalize = must_finalize;
  on_exit(handle_exit, nullptr);
}

// MPI has no form of this call with a deadline, so a thread makes it, and is abandoned if the wait is interrupted.
MPI_Comm create_group(MPI_Comm parent, std::vector<int> ranks, int tag, const std::function<void()>& check_abort) {
  const auto make = [parent, tag, ranks = std::move(ranks)] {
    MPI_Group all, some;
    MPI_Comm part;
    PYCOLL_MPI(MPI_Comm_group(parent, &all));
    PYCOLL_MPI(MPI_Group_incl(all, int(ranks.size()), ranks.data(), &some));
    PYCOLL_MPI(MPI_Comm_create_group(parent, some, tag, &part));
    PYCOLL_MPI(MPI_Group_free(&some));
    PYCOLL_MPI(MPI_Group_free(&all));
    PYCOLL_MPI(MPI_Comm_set_errhandler(part, MPI_ERRORS_RETURN));
    return part;
  };
  if (!mpi_state().has_threads) return make();
  ++process().making;
  std::shared_ptr<void> counted(nullptr, [](void*) { --process().making; });
  auto made = run_detached("MPI_Comm_create_group", [make, counted = std::move(counted)]() mutable {
    const std::shared_ptr<void> until_made = std::move(counted);
    return make();
  });
  while (made.wait_for(std::chrono::milliseconds(20)) != std::future_status::ready) check_abort();
  return made.get();
}

}  // namespace pycoll

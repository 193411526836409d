#include "transport/mpi/mpi_thread.h"

#include <atomic>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <system_error>
#include <thread>

#include "core/fork.h"
#include "transport/transport.h"

namespace pycoll {
namespace {

class MpiThread {
 public:
  std::future<void> post(std::function<void()> task) {
    const std::lock_guard lock(mutex_);
    posted_.notify_one();
    return tasks_.emplace_back(std::move(task)).get_future();
  }

  // A forked child has no such thread.
  bool is_another() const { return !birth_.in_fork() && std::this_thread::get_id() != thread_.get_id(); }

 private:
  std::packaged_task<void()> next() {
    std::unique_lock lock(mutex_);
    posted_.wait(lock, [this] { return !tasks_.empty(); });
    std::packaged_task<void()> task = std::move(tasks_.front());
    tasks_.pop_front();
    return task;
  }

  void serve() {
    for (;;) next()();
  }

  const ForkDetector birth_;
  std::mutex mutex_;
  std::condition_variable posted_;
  std::deque<std::packaged_task<void()>> tasks_;
  std::thread thread_{&MpiThread::serve, this};
};

std::atomic<bool> is_funneling{false};

// Never destroyed, because it is used while the process exits.
MpiThread& mpi_thread() {
  try {
    static auto* const thread = new MpiThread;
    return *thread;
  } catch (const std::system_error& refused) {
    throw TransportError(concat("MPI_Init_thread could not have a thread: ", refused.what()));
  }
}

}  // namespace

std::future<void> post_to_mpi_thread(std::function<void()> task) {
  return mpi_thread().post(std::move(task));
}

void funnel_mpi_calls() {
  is_funneling = true;
}

bool must_funnel() {
  return is_funneling && mpi_thread().is_another();
}

}  // namespace pycoll

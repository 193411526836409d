#include "core/codec_threads.h"

#include <pthread.h>

#include <atomic>
#include <cfenv>
#include <condition_variable>
#include <csignal>
#include <cstdlib>
#include <exception>
#include <mutex>
#include <system_error>
#include <thread>

#include "core/dry_run.h"
#include "core/fork.h"

namespace pycoll {
namespace {

constexpr size_t kMostCodecThreads = 64;

// A set of tasks that threads claim one by one, so that a helper that gets no core delays nothing.
class ParallelJob {
 public:
  ParallelJob(size_t tasks, const std::function<void(size_t, size_t)>& body) : tasks_(tasks), body_(body) {
    std::fegetenv(&environment_);
  }

  void work(size_t thread) {
    if (thread != 0) std::fesetenv(&environment_);  // The caller may flush denormals, which changes the bytes.
    for (size_t task; (task = next_.fetch_add(1, std::memory_order_relaxed)) < tasks_;) {
      try {
        body_(task, thread);
      } catch (...) {
        const std::lock_guard lock(mutex_);
        if (task < failed_) failed_ = task, error_ = std::current_exception();
      }
    }
  }
  void rethrow() const {
    if (error_) std::rethrow_exception(error_);
  }

 private:
  const size_t tasks_;
  const std::function<void(size_t, size_t)>& body_;
  std::fenv_t environment_;
  std::atomic<size_t> next_{0};
  std::mutex mutex_;
  size_t failed_ = tasks_;
  std::exception_ptr error_;
};

class ThreadPool {
 public:
  // Returns the process's pool. It is never destroyed, since its threads sleep until the process ends. A fork has none
  // of them, and gets a new pool.
  static ThreadPool& of_process() {
    static std::atomic<ThreadPool*> pool{nullptr};
    ThreadPool* known = pool.load();
    if (known && !known->birth_.in_fork()) return *known;
    auto* const made = new ThreadPool;
    if (!pool.compare_exchange_strong(known, made)) delete made;
    return *pool.load();
  }

  void run(ParallelJob& job, size_t helpers) {
    std::unique_lock lock(mutex_);
    if (job_) {
      lock.unlock();
      return job.work(0);
    }
    for (; started_ < helpers; ++started_) start_helper();
    job_ = &job, wanted_ = helpers;
    lock.unlock();
    has_work_.notify_all();
    job.work(0);
    lock.lock();
    wanted_ = 0;
    is_done_.wait(lock, [&] { return working_ == 0; });
    job_ = nullptr;
  }

 private:
  // Starts a helper with all signals blocked, which leaves them to the program's threads.
  void start_helper() {
    sigset_t all, former;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &former);
    try {
      std::thread([this] { help(); }).detach();
    } catch (const std::system_error&) {  // At the limit of threads, those that exist do the work.
    }
    pthread_sigmask(SIG_SETMASK, &former, nullptr);
  }

  [[noreturn]] void help() {
    for (std::unique_lock lock(mutex_);;) {
      has_work_.wait(lock, [&] { return wanted_ > 0; });
      ParallelJob& job = *job_;
      const size_t number = wanted_--;
      ++working_;
      lock.unlock();
      job.work(number);
      lock.lock();
      if (--working_ == 0) is_done_.notify_one();
    }
  }

  const ForkDetector birth_;
  std::mutex mutex_;
  std::condition_variable has_work_, is_done_;
  ParallelJob* job_ = nullptr;
  size_t started_ = 0, wanted_ = 0, working_ = 0;  // These count helpers.
};

std::atomic<size_t> chosen_codec_threads{0};

}  // namespace

size_t codec_threads() {
  if (chosen_codec_threads.load(std::memory_order_relaxed) == 0) {
    const char* const text = std::getenv("PYCOLL_CODEC_THREADS");  // init() refuses what is not a count.
    set_codec_threads(text ? size_t(std::max(std::atoi(text), 1)) : 1);
  }
  return DryRun::is_running() ? 1 : chosen_codec_threads.load(std::memory_order_relaxed);  // A dry run sees one thread.
}

void set_codec_threads(size_t threads) {
  chosen_codec_threads.store(std::clamp<size_t>(threads, 1, kMostCodecThreads), std::memory_order_relaxed);
}

void run_in_parallel(size_t tasks, size_t threads, const std::function<void(size_t, size_t)>& body) {
  if (std::min(tasks, threads) <= 1) {
    for (size_t task = 0; task < tasks; ++task) body(task, 0);
    return;
  }
  ParallelJob job(tasks, body);
  ThreadPool::of_process().run(job, std::min(tasks, threads) - 1);
  job.rethrow();
}

}  // namespace pycoll

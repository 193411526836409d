// A FIFO queue of calls and one thread that runs them, which starts with the first asynchronous call. Messages overtake
// queued collectives: whichever thread waits in an operation starts them. That thread may also take further
// collectives, to overlap them (overlap/overlap.h).
// Handing a call to the engine's thread and back takes far longer than a short operation. So a short call is deferred:
// the thread that waits for it runs it, and the engine's thread takes it only if it is still queued at its next check.
// A short message is posted at once.
#pragma once
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>

#include "comm/call.h"
#include "core/asymmetric_fence.h"
#include "core/fork.h"
#include "core/wait_clock.h"
#include "core/work.h"
#include "transport/wakeup.h"

namespace pycoll {

class Engine final : public Work::Driver, public WaitClock::Subscriber, public std::enable_shared_from_this<Engine> {
 public:
  struct Item {
    Call call;
    std::shared_ptr<Work> work;
  };
  // The state of point-to-point messages: whether some are under way, whether their data has just moved, and whether
  // all of them are only being buffered.
  struct Progress {
    bool pending = false, moving = false, buffering = false;
  };
  // `Execute` runs a call to its end, or starts a message and finishes its Work later. `Poll` advances such messages.
  using Execute = std::function<void(Call&, std::shared_ptr<Work>)>;
  using Poll = std::function<Progress()>;
  // Tests whether all ranks have entered the next collective. Only then does a waiting thread run it, because a
  // signal's exception can end a wait but not an operation.
  using AllCame = std::function<bool()>;

  // What the engine needs of its communicator. A wakeup is null if its transport is missing or never sleeps for long.
  struct Context {
    int rank, world_rank;
    Wakeup* world;  // It is notified when poll() may have something to do.
    Wakeup* node;   // A collective between nodes sleeps there as well.
    std::shared_ptr<const trace::Trace> trace;
    InlineCall::IsStalled is_stalled;
  };

  Engine(Execute execute, Poll poll, AllCame all_came, Context context);
  ~Engine() override;

  // Runs `body` on this thread if nothing is under way or queued, and returns whether it did. Takes no lock.
  template <class Body>
  bool run_here(Body&& body, Resumable resumable = Resumable::no) {
    if (InlineCall::is_inside() || queued_.load() != 0 || busy_.exchange(true)) return false;
    const InlineCall inline_call(is_stalled_, resumable);
    const Release release{*this};
    body();
    return true;
  }
  // Makes the engine's thread run `rest` once the body of run_here() has returned, before anything else can run.
  void resume_later(std::function<void()> rest) { rest_ = std::move(rest); }
  bool is_own_thread() const { return own_thread_.load() == std::this_thread::get_id(); }
  bool is_in_handler() const { return InlineCall::runs_handlers() && InlineCall::is_inside(is_stalled_); }
  void check_not_nested(std::string_view operation) const override;
  // Queues a call. With `is_short` it may be deferred, and if it is a message, `execute` does not wait.
  void enqueue(Call&& call, std::shared_ptr<Work> work, bool is_short);
  // Starts the queued messages that need not wait for the calls before them. This and the next two functions are for
  // the thread that runs an operation.
  void start_messages() {
    if (has_new_messages_.load()) start_new_messages();
  }
  bool has_queued() const { return queued_.load() != 0; }
  // Makes the engine's thread poll for a message that the calling thread leaves under way.
  void tend();
  // Takes the first queued call if it is a collective that `accepts` admits. The item stays valid until it is dropped.
  // This and the next two functions are for `execute`, while it runs a queued collective.
  Item* take_collective(const std::function<bool(const Call&)>& accepts);
  // Whether the first queued call may have changed since the last take_collective().
  bool has_new_front() const { return has_new_front_.load(); }
  // Drops the oldest running collective, which has ended.
  void drop_oldest();
  void drive(const Work& work) override;
  void hurry() override;
  void on_wait() override;
  uint64_t operations() const override { return trace_->events().written(); }
  // Waits at most `seconds` for everything queued, and returns whether it has all ended.
  bool await_idle(double seconds);
  // Waits at most `seconds` for everything queued, and ends the thread. Returns false if another thread is still in
  // run_here(). Otherwise nothing runs any more.
  bool stop(double seconds);

 private:
  using Clock = std::chrono::steady_clock;
  struct Release {
    Engine& engine;
    ~Release() { engine.rest_ ? engine.hand_over() : engine.release(); }
  };
  void release() {
    busy_.store(false, std::memory_order_release);
    light_fence(reached_);
    if (waiters_.load(std::memory_order_relaxed) != 0) wake();
  }
  void wake();
  void hand_over();
  bool try_to_start();
  void start_new_messages();
  std::optional<Item> take_message();
  // Waits until ready(), which is called with the lock held. Returns false if `seconds` pass first.
  template <class Ready>
  bool wait(std::unique_lock<std::mutex>& lock, double seconds, Ready&& ready);
  // Runs the first call if `take` is set, polls if `polls` is set, and returns that call's error. The calling thread
  // must have set `busy_`, which this clears. The lock is released meanwhile.
  std::exception_ptr step(std::unique_lock<std::mutex>& lock, bool take, bool polls, bool prepare = false);
  std::exception_ptr step_as_caller(std::unique_lock<std::mutex>& lock, bool take, bool polls = true);
  bool has_put_off() const { return queue_.size() > due_ || (pending_ && !tending_); }
  bool is_idle() const { return queue_.empty() && !busy_ && (!pending_ || buffering_); }
  void make_due();
  void leave(std::unique_lock<std::mutex>& lock, bool put_off);
  void await_due(std::unique_lock<std::mutex>& lock);
  void loop();

  Execute execute_;
  Poll poll_;
  AllCame all_came_;
  const ForkDetector birth_;
  Wakeup *const wakeup_, *const node_wakeup_;
  const int rank_, world_rank_;
  const std::shared_ptr<const trace::Trace> trace_;
  const InlineCall::IsStalled is_stalled_;
  const Call* running_ = nullptr;  // The queued call that runs. Only the thread that set `busy_` uses these three.
  std::deque<Item> overlapping_;   // the collectives that have been taken since
  std::function<void()> rest_;     // set by resume_later()
  std::mutex mutex_;               // guards the members from here to stopping_
  std::condition_variable changed_;
  std::deque<Item> queue_;
  size_t due_ = 0;               // the number of calls at the front of the queue that the thread is to run at once
  bool holds_message_ = false;   // A queued message has to wait for an earlier call.
  bool pending_ = false;         // Messages are under way.
  bool moving_ = false;          // Some of their data has just moved.
  bool buffering_ = false;       // No call is waiting for them.
  bool tending_ = false;         // The engine's thread polls for them.
  bool napping_ = false;         // The engine's thread will check the deferred calls without being woken.
  unsigned posted_ = 0;          // the number of messages posted since a caller last waited
  int credit_ = 0;               // Calls are deferred while it is positive.
  Clock::time_point touched_;    // when a caller last worked on the deferred calls
  std::thread::id caller_;       // the thread that is in step_as_caller()
  bool is_handed_over_ = false;  // The thread has been given `busy_` and `rest_`.
  bool stopping_ = false;
  // The thread that sets `busy_` may run calls. A thread that waits for it to change first increments `waiters_`.
  std::atomic<bool> busy_{false}, has_new_messages_{false}, has_new_front_{false};
  std::atomic<int> queued_{0}, waiters_{0};
  std::thread thread_;
  std::atomic<std::thread::id> own_thread_;
  const bool reached_ = reached_by_heavy_fences();
};

}  // namespace pycoll

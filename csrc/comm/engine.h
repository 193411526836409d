// One FIFO of calls and one thread that runs them, started when the first asynchronous call comes. Messages pass
// the collectives in it: whichever thread waits in an operation starts them. That thread may also take further
// collectives, to overlap them (overlap/overlap.h).
//
// To hand a call to that thread and back takes far longer than a short operation. So a short call is put off: whoever
// waits for it runs it, and the thread takes it only if nobody has at its next look. A short message is posted at once.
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
  // Of messages: some are under way, their data has just moved, and all of them are only being buffered.
  struct Progress {
    bool pending = false, moving = false, buffering = false;
  };
  // `execute` runs a call to its end, or starts it and finishes the Work later (point-to-point); `poll` moves those on.
  using Execute = std::function<void(Call&, std::shared_ptr<Work>)>;
  using Poll = std::function<Progress()>;
  // Whether all ranks have come to the next collective. Only then does a waiter run it: it could not leave the
  // operation for a signal's exception, as it can leave a wait.
  using AllCame = std::function<bool()>;

  // A wakeup is null where its transport's waits never sleep for long, or there is no such transport.
  struct Context {
    int rank, world_rank;
    Wakeup* world;  // It is notified when poll() may have something to do.
    Wakeup* node;   // A collective between nodes sleeps there as well.
    std::shared_ptr<const trace::Trace> trace;
    InlineCall::IsStalled is_stalled;
  };

  Engine(Execute execute, Poll poll, AllCame all_came, Context context);
  ~Engine() override;

  // Runs `body` on this thread if nothing is under way or queued; false if it did not. Takes no lock.
  template <class Body>
  bool run_here(Body&& body, Resumable resumable = Resumable::no) {
    if (InlineCall::is_inside() || queued_.load() != 0 || busy_.exchange(true)) return false;
    const InlineCall inline_call(is_stalled_, resumable);
    const Release release{*this};
    body();
    return true;
  }
  // For such a body: once it has returned, the engine's thread runs `rest`, before anything else can run.
  void resume_later(std::function<void()> rest) { rest_ = std::move(rest); }
  bool is_own_thread() const { return own_thread_.load() == std::this_thread::get_id(); }
  bool is_in_handler() const { return InlineCall::runs_handlers() && InlineCall::is_inside(is_stalled_); }
  void check_not_nested(std::string_view operation) const override;
  // is_short: it may be put off, and if it is a message, `execute` does not wait.
  void enqueue(Call&& call, std::shared_ptr<Work> work, bool is_short);
  // The next three are for the thread that runs an operation.
  // Starts the queued messages that need not wait for the calls before them.
  void start_messages() {
    if (has_new_messages_.load()) start_new_messages();
  }
  bool has_queued() const { return queued_.load() != 0; }
  // Has the engine's thread poll for a message that this one leaves under way.
  void tend();
  // The next three are for `execute`, while it runs a collective from the queue.
  // Takes the first queued call, if it is a collective that `accepts`. The item stays valid until it is dropped.
  Item* take_collective(const std::function<bool(const Call&)>& accepts);
  // Whether the first queued call may be another than at the last attempt.
  bool has_new_front() const { return has_new_front_.load(); }
  // The oldest of the collectives that run has ended.
  void drop_oldest();
  void drive(const Work& work) override;
  void hurry() override;
  void on_wait() override;
  uint64_t operations() const override { return trace_->events().written(); }
  // Whether everything queued has ended within `seconds`.
  bool await_idle(double seconds);
  // Waits for everything queued, at most `seconds`, and ends the thread. False if another thread is still in
  // run_here(); else nothing runs any more.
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
  // Until ready(), which is called with the lock held; false after `seconds`.
  template <class Ready>
  bool wait(std::unique_lock<std::mutex>& lock, double seconds, Ready&& ready);
  // Of the thread that has set `busy_`, which this clears: runs the first call if `take`, and polls if `polls`.
  // Returns that call's error. The lock is given up meanwhile.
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
  const Birth birth_;
  Wakeup *const wakeup_, *const node_wakeup_;
  const int rank_, world_rank_;
  const std::shared_ptr<const trace::Trace> trace_;
  const InlineCall::IsStalled is_stalled_;
  const Call* running_ = nullptr;  // from the queue; it belongs to whoever has set `busy_`
  std::deque<Item> overlapping_;   // and so do those that have been taken since
  std::function<void()> rest_;     // and this
  std::mutex mutex_;               // of what follows up to stopping_
  std::condition_variable changed_;
  std::deque<Item> queue_;
  size_t due_ = 0;               // the first calls of the queue, which the thread is to run at once
  bool holds_message_ = false;   // one has to wait for a call before it
  bool pending_ = false;         // messages are under way
  bool moving_ = false;          // and some of their data has just moved
  bool buffering_ = false;       // but no call is waiting for them
  bool tending_ = false;         // and the thread polls for them
  bool napping_ = false;         // it will look at what is put off without being woken
  unsigned posted_ = 0;          // messages that callers have posted since one of them waited
  int credit_ = 0;               // calls are put off while it is positive
  Clock::time_point touched_;    // when a caller last saw to what is put off
  std::thread::id caller_;       // who is in step_as_caller()
  bool is_handed_over_ = false;  // The thread has been given `busy_` and `rest_`.
  bool stopping_ = false;
  // Who sets `busy_` runs; whoever waits for it to change counts himself first.
  std::atomic<bool> busy_{false}, has_new_messages_{false}, has_new_front_{false};
  std::atomic<int> queued_{0}, waiters_{0};
  std::thread thread_;
  std::atomic<std::thread::id> own_thread_;
  const bool reached_ = reached_by_heavy_fences();
};

}  // namespace pycoll

// The handle of an operation under way, which an asynchronous call returns. An operation on device arrays has ended for
// the host once all of it is enqueued. end() is the event at which it is done on the device.
#pragma once
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "core/device_stream.h"
#include "core/interrupt.h"
#include "core/ticks.h"

namespace pycoll {

class Work {
 public:
  // The object that runs the operation. It may defer a short one, in case that is waited for at once.
  class Driver {
   public:
    virtual ~Driver() = default;
    // Runs deferred operations on this thread until `work` has ended, or else leaves them to the background.
    virtual void drive(const Work& work) = 0;
    // Starts deferred operations in the background.
    virtual void hurry() = 0;
    // Raises if this thread is inside a call that holds the driver, as a signal handler or a callback may be.
    virtual void check_not_nested(std::string_view operation) const = 0;
  };
  static constexpr double kForever = 3e8;  // seconds

  // These two must be called before the operation starts.
  void set_driver(std::weak_ptr<Driver> driver) { driver_ = std::move(driver); }
  void set_short() { is_short_ = true; }
  // Records a poll, and starts a deferred operation. It is for callers that test for the end without wait().
  void hurry() const {
    if (ended()) return;
    polled_.store(Deadline::now(), std::memory_order_relaxed);
    if (const auto driver = is_short_ ? driver_.lock() : nullptr) driver->hurry();
  }
  // Returns the time of the last hurry(), or 0.
  double polled() const { return polled_.load(std::memory_order_relaxed); }
  // Whether the operation has ended for the host. Takes no lock.
  bool ended() const { return done_.load(); }
  bool done() const {
    std::lock_guard lock(mutex_);
    if (!done_ || !end_ || error_) return done_;
    const OnDevice on(end_->device());
    return end_->reached();
  }
  // Waits for the operation, and returns false if `seconds` pass first. Does not raise the operation's error.
  bool wait(double seconds) const {
    if (ended()) return true;
    has_limit_.store(seconds < kForever, std::memory_order_relaxed);
    if (seconds < kForever) {
      hurry();
    } else if (const auto driver = is_short_ ? driver_.lock() : nullptr) {
      block();
      driver->drive(*this);
      if (ended()) return true;
    }
    const auto until = std::chrono::steady_clock::now() + std::chrono::duration<double>(std::min(seconds, kForever));
    std::unique_lock lock(mutex_);
    if (!done_ && !blocked()) set_blocked(ticks());
    while (!done_) {
      const auto next_check = std::chrono::steady_clock::now() + std::chrono::milliseconds(50);
      if (changed_.wait_until(lock, next_check, [&] { return ended(); })) break;
      if (std::chrono::steady_clock::now() >= until) {
        set_blocked(0);
        return false;
      }
      lock.unlock();
      if (const auto driver = driver_.lock()) driver->check_not_nested("wait");
      poll_interrupt();
      lock.lock();
    }
    return true;
  }
  // Returns the time since which a thread has been in wait(), or 0 if none is.
  Ticks blocked() const { return blocked_.load(std::memory_order_relaxed); }
  // Whether the last wait() had a timeout of its own.
  bool has_limit() const { return has_limit_.load(std::memory_order_relaxed); }
  // Whether a thread or a callback waits for it.
  bool is_awaited() const {
    std::lock_guard lock(mutex_);
    return blocked() || calls_.size() > passive_calls_;
  }
  // Declares that the next callback only delivers the result, and does not count as waiting for it.
  void expect_passive_call() {
    std::lock_guard lock(mutex_);
    ++passive_calls_;
  }
  // Mirrors blocked() in `shown` while a thread waits. It must be called before any wait.
  void show_blocked_at(std::shared_ptr<std::atomic<Ticks>> shown) { shown_ = std::move(shown); }
  // Waits without checking for interrupts, for operations that are sure to end soon.
  void wait_to_end() const {
    hurry();
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return ended(); });
  }
  // Returns the operation's error, or null if it had none or has not ended.
  std::exception_ptr exception() const {
    std::lock_guard lock(mutex_);
    return error_;
  }
  // Runs `call` once the operation has ended: on the thread that ends it, which waits for the call, or here if it has
  // already ended.
  void when_done(std::function<void()> call) {
    {
      std::lock_guard lock(mutex_);
      if (!done_) return calls_.push_back(std::move(call));
    }
    call();
  }
  void finish(std::exception_ptr error) {
    std::shared_ptr<void> kept;  // It is released outside the lock, since that may take another lock, such as Python's.
    std::vector<std::function<void()>> calls;
    {
      std::lock_guard lock(mutex_);
      if (blocked()) set_blocked(0);
      error_ = std::move(error);
      done_.store(true, std::memory_order_release);
      kept = std::move(kept_);
      calls = std::move(calls_);
    }
    if (kept.use_count() > 1) kept.reset();  // The other owner may let go as soon as it is woken.
    changed_.notify_all();
    for (const auto& call : calls) call();
  }
  // Returns the sender of a received message. It is -1 until that is known, and for other operations.
  int source() const { return source_.load(); }
  void set_source(int rank) { source_.store(rank); }
  // Returns the event of the operation's end on its device. It is set before the operation starts, and is null for host
  // arrays and for a call that was captured into a CUDA graph.
  const std::shared_ptr<DeviceEvent>& end() const { return end_; }
  // Sets the end event, and a `check` that raises the device's errors once the event has been reached.
  void set_end(std::shared_ptr<DeviceEvent> end, std::function<void()> check) {
    end_ = std::move(end);
    check_ = std::move(check);
  }
  void check_end() const { check_(); }
  // Keeps the arrays alive until the operation is done.
  void keep(std::shared_ptr<void> kept) { kept_ = std::move(kept); }

 private:
  void block() const {
    std::lock_guard lock(mutex_);
    if (!done_) set_blocked(ticks());
  }
  void set_blocked(Ticks since) const {
    blocked_.store(since, std::memory_order_relaxed);
    if (shown_) shown_->store(since, std::memory_order_relaxed);
  }

  mutable std::mutex mutex_;
  mutable std::condition_variable changed_;
  std::atomic<bool> done_{false};  // set under the lock
  std::weak_ptr<Driver> driver_;
  bool is_short_ = false;
  mutable std::atomic<Ticks> blocked_{0};
  mutable std::atomic<double> polled_{0};
  mutable std::atomic<bool> has_limit_{false};
  std::shared_ptr<std::atomic<Ticks>> shown_;
  std::atomic<int> source_{-1};
  std::exception_ptr error_;
  std::shared_ptr<void> kept_;
  std::shared_ptr<DeviceEvent> end_;
  std::function<void()> check_;
  std::vector<std::function<void()>> calls_;
  size_t passive_calls_ = 0;
};

}  // namespace pycoll

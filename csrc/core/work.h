// An operation under way: what an asynchronous call returns. One on a device's arrays has ended for the host when all
// of it is enqueued there; end() is the point on the device at which it is done.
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
  // What runs the operation. It may put off a short one, in the hope that it is waited for at once.
  class Driver {
   public:
    virtual ~Driver() = default;
    // Runs what was put off on this thread until `work` has ended, or else has it run in the background.
    virtual void drive(const Work& work) = 0;
    // Has it run in the background.
    virtual void hurry() = 0;
    // Raises if this thread is inside a call that holds the driver, as a signal handler or a callback may be.
    virtual void check_not_nested(std::string_view operation) const = 0;
  };
  static constexpr double kForever = 3e8;  // seconds

  // To be set before the operation starts.
  void set_driver(std::weak_ptr<Driver> driver) { driver_ = std::move(driver); }
  void set_short() { is_short_ = true; }
  // For who looks for the end without wait().
  void hurry() const {
    if (ended()) return;
    polled_.store(Deadline::now(), std::memory_order_relaxed);
    if (const auto driver = is_short_ ? driver_.lock() : nullptr) driver->hurry();
  }
  // When that was last called, or 0.
  double polled() const { return polled_.load(std::memory_order_relaxed); }
  // For the host. Takes no lock.
  bool ended() const { return done_.load(); }
  bool done() const {
    std::lock_guard lock(mutex_);
    if (!done_ || !end_ || error_) return done_;
    const OnDevice on(end_->device());
    return end_->reached();
  }
  // False if `seconds` passed first. Does not raise the operation's error.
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
      const auto look = std::chrono::steady_clock::now() + std::chrono::milliseconds(50);
      if (changed_.wait_until(lock, look, [&] { return ended(); })) break;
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
  // Since when somebody is in wait(); 0: nobody is.
  Ticks blocked() const { return blocked_.load(std::memory_order_relaxed); }
  // Whether the last wait() had a timeout of its own.
  bool has_limit() const { return has_limit_.load(std::memory_order_relaxed); }
  // Whether a thread or a callback waits for it.
  bool is_awaited() const {
    std::lock_guard lock(mutex_);
    return blocked() || calls_.size() > passive_calls_;
  }
  // The next callback only delivers the result, and does not count as waiting for it.
  void expect_passive_call() {
    std::lock_guard lock(mutex_);
    ++passive_calls_;
  }
  // What blocked() says is kept there for as long as it waits. To be set before anybody does.
  void show_blocked_at(std::shared_ptr<std::atomic<Ticks>> shown) { shown_ = std::move(shown); }
  // Without looking for interrupts: for operations that are sure to end soon.
  void wait_to_end() const {
    hurry();
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return ended(); });
  }
  // Null if there was none, or the operation is not done.
  std::exception_ptr exception() const {
    std::lock_guard lock(mutex_);
    return error_;
  }
  // Once the operation has ended: on the thread that ends it, which waits for the call, or here if it has by now.
  void when_done(std::function<void()> call) {
    {
      std::lock_guard lock(mutex_);
      if (!done_) return calls_.push_back(std::move(call));
    }
    call();
  }
  void finish(std::exception_ptr error) {
    std::shared_ptr<void> kept;  // given back without the lock: that may take another lock, such as Python's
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
  // Who sent what a receive got; -1 until that is known, and for other operations.
  int source() const { return source_.load(); }
  void set_source(int rank) { source_.store(rank); }
  // Null where the arrays are the host's, or the operation went into a CUDA graph. Set before the operation starts.
  const std::shared_ptr<DeviceEvent>& end() const { return end_; }
  // check: raises what has failed on the device; to be called once the event has been reached.
  void set_end(std::shared_ptr<DeviceEvent> end, std::function<void()> check) {
    end_ = std::move(end);
    check_ = std::move(check);
  }
  void check_end() const { check_(); }
  // What must live until the operation is done: the arrays.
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

// Counts the time that this process waits for other ranks, in any communicator. Those ranks may first have to complete
// a send in another communicator, so all communicators are notified.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>

namespace pycoll {

class WaitClock {
 public:
  class Subscriber {
   public:
    virtual ~Subscriber() = default;
    // Notifies the subscriber of a wait, on the thread that waits.
    virtual void on_wait() = 0;
    virtual uint64_t operations() const = 0;
  };
  static constexpr double kTick = 0.03;  // A blocked thread ticks at least once in so many seconds.

  static void subscribe(std::weak_ptr<Subscriber> subscriber);
  // Records that the process is waiting. Of the time since the last tick, at most `seconds` count.
  static void tick(double seconds = kTick);
  static double waited() { return waited_.load(std::memory_order_relaxed); }
  // Returns the Deadline::now() at which the subscribers were last notified.
  static double last_wait() { return last_wait_.load(std::memory_order_relaxed); }
  // Returns how many operations all subscribers have finished.
  static uint64_t operations();

 private:
  static std::atomic<double> waited_, last_wait_;
};

}  // namespace pycoll

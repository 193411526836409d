// A timeout, and the point in time at which it ends unless there is progress.
#pragma once
#include <algorithm>
#include <chrono>
#include <ctime>
#include <thread>

namespace pycoll {

class Deadline {
 public:
  using Clock = std::chrono::steady_clock;
  using Seconds = std::chrono::duration<double>;

  // Returns the seconds of a monotonic clock that started before the process.
  static double now() { return Seconds(Clock::now().time_since_epoch()).count(); }

  // Returns now() as of the kernel's last tick. That costs a tenth as much, and is up to a tick (10 ms) old.
  static double last_tick() {
    timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return double(now.tv_sec) + 1e-9 * double(now.tv_nsec);
  }

  // Returns a deadline `seconds` from now, which may be up to a tick late.
  static Deadline after(double seconds) {
    constexpr double kCentury = 3e9, kTick = 0.01;
    seconds = std::min(seconds, kCentury);
    return {last_tick() + (seconds + kTick), seconds};
  }
  // Returns the same timeout, counted from now.
  Deadline renewed() const { return after(seconds_); }
  // Returns the same timeout counted from `progressed`, if that ends later.
  Deadline extended(double progressed) const { return {std::max(at_, progressed + seconds_), seconds_}; }

  double at() const { return at_; }
  double timeout() const { return seconds_; }
  bool passed() const { return now() >= at_; }
  double left() const { return std::max(0.0, at_ - now()); }

 private:
  Deadline(double at, double seconds) : at_(at), seconds_(seconds) {}
  double at_, seconds_;
};

inline void rest(double seconds) {
  std::this_thread::sleep_for(Deadline::Seconds(seconds));
}

}  // namespace pycoll

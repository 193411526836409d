// The CPU time of the calling thread. Reading it is a system call, so the value is cached briefly.
#pragma once
#include <chrono>
#include <cstdint>
#include <ctime>

namespace pycoll::trace {

inline constexpr std::chrono::microseconds kProcessorTimeStep{100};

// Returns the thread's CPU time in nanoseconds, as of less than kProcessorTimeStep before `now`.
inline int64_t processor_time(std::chrono::steady_clock::time_point now) {
  static constinit thread_local std::chrono::steady_clock::time_point asked{};
  static constinit thread_local int64_t answer = 0;
  if (now - asked < kProcessorTimeStep) return answer;
  timespec time{};
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  asked = now;
  return answer = int64_t(time.tv_sec) * 1'000'000'000 + time.tv_nsec;
}

}  // namespace pycoll::trace

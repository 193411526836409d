// Measures the seconds between calls of lap(). A codec's laps count only the thread's processor time.
#pragma once
#include <algorithm>
#include <chrono>
#include <optional>

#include "trace/phases.h"
#include "trace/processor_time.h"

namespace pycoll::codec {
class Codec;
}

namespace pycoll::algo {

class Stopwatch {
 public:
  // Returns the seconds since the start or the last lap.
  double lap() {
    const auto now = Clock::now();
    const double seconds = std::chrono::duration<double>(now - begin_).count();
    begin_ = now;
    traced_ = traced_clock();
    processor_ = trace::processor_time(now);
    return seconds;
  }
  // Returns the processor time of a lap that was spent in encode or decode.
  double lap(trace::Phase phase) {
    trace::Phases* const phases = trace::Phases::current;
    if (phases) phases->add(phase, traced_clock() - traced_);
    const int64_t before = processor_;
    double seconds = lap();
    // A shorter lap is below what that clock resolves; in some sandboxes it moves only every 10 ms.
    if (seconds >= std::chrono::duration<double>(trace::kProcessorTimeStep).count() && processor_ > before)
      seconds = std::min(seconds, 1e-9 * double(processor_ - before));
    if (phases) phases->add_codec_time(int64_t(1e9 * seconds));
    return seconds;
  }

 private:
  using Clock = std::chrono::steady_clock;
  static Ticks traced_clock() { return trace::Phases::current ? trace::Phases::current->clock() : ticks(); }

  Clock::time_point begin_ = Clock::now();
  Ticks traced_ = traced_clock();
  int64_t processor_ = trace::processor_time(begin_);
};

// Counts its lifetime as codec time. Without a codec it reads no clock.
class CodecSpan {
 public:
  CodecSpan(trace::Phase phase, const codec::Codec* codec) : phase_(phase) {
    if (codec) clock_.emplace();
  }
  ~CodecSpan() {
    if (clock_) clock_->lap(phase_);
  }

 private:
  const trace::Phase phase_;
  std::optional<Stopwatch> clock_;
};

}  // namespace pycoll::algo

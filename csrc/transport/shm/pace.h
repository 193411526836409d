// Schedules probes of the machine: periodically, and sooner if the ranks seem to have moved to other cores.
#pragma once
#include <algorithm>
#include <cstddef>

namespace pycoll {

class ProbeSchedule {
 public:
  // Schedules a probe every `every` seconds, and never less than `least` seconds apart.
  ProbeSchedule(double every, double least) : every_(every), least_(least) {}

  // Returns true if a probe is due, and counts it as made. `now` is in seconds. `moved` is the bytes that the current
  // operation has moved since the last call, or 0 at its start.
  bool due(double now, size_t moved) {
    constexpr int kSlowBlocks = 3;
    if (moved) note((now - before_) / double(moved));
    before_ = now;
    if (now < not_before_ || now - last_ < (slow_ >= kSlowBlocks ? least_ : every_)) return false;
    last_ = now;
    usual_ = 0;
    slow_ = 0;
    return true;
  }

  // Delays the next probe in proportion to the last one's duration. Where ranks wait for a busy core, probes would
  // otherwise leave no time for operations.
  void back_off(double begin, double end) {
    constexpr double kPauseByLength = 50, kLongestPause = 20;
    not_before_ = end + std::min(kPauseByLength * (end - begin), kLongestPause);
  }

 private:
  // Compares the seconds that a byte took with the running average.
  void note(double took) {
    constexpr double kMuchLonger = 2, kMemory = 16;
    if (usual_ > 0 && took > kMuchLonger * usual_) {
      ++slow_;
      return;
    }
    slow_ = 0;
    usual_ = usual_ > 0 ? usual_ + (took - usual_) / kMemory : took;
  }

  const double every_, least_;
  double last_ = -1e9, not_before_ = -1e9, before_ = 0, usual_ = 0;
  int slow_ = 0;  // blocks in a row
};

}  // namespace pycoll

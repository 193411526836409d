// When to try out the machine again: now and then, and sooner if its cores seem to have moved.
#pragma once
#include <algorithm>
#include <cstddef>

namespace pycoll {

class Pace {
 public:
  // Seconds between two trials, and at least, whatever seems to be.
  Pace(double every, double least) : every_(every), least_(least) {}

  // True if one is due, which then counts as made. now: seconds. moved: bytes that the operation under way has moved
  // since the last call; 0 at its beginning.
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

  // A trial has taken from `begin` to `end`. Where ranks wait for a busy core, it takes longer than the time between
  // two, and would leave none for the operations.
  void back_off(double begin, double end) {
    constexpr double kPauseByLength = 50, kLongestPause = 20;
    not_before_ = end + std::min(kPauseByLength * (end - begin), kLongestPause);
  }

 private:
  // Seconds that a byte took, beside what it usually does.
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

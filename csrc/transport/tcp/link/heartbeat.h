// When somebody who gives signs of life at a steady pace has been silent for too long. A sign also says when its sender
// last heard this side, so a way that is cut in one direction is silent at both ends.
#pragma once
#include <algorithm>

namespace pycoll::tcp {

// Times are in seconds, of any clock that does not go back.
class Heartbeat {
 public:
  // limit: the silence that is allowed.
  explicit Heartbeat(double limit = 0, double now = 0) : limit_(limit), heard_(now), mutual_(now) {}

  // unheard: for how long its sender had not heard this side.
  void heard(double now, double unheard) {
    heard_ = now;
    if (now - unheard <= mutual_) return;
    longest_ = std::max(std::min(now - mutual_, kLongest * limit_), longest_ * kForget);
    mutual_ = now - unheard;
  }
  // This process itself has been late by so much, and may have slept through signs.
  void excuse(double late, double now) {
    heard_ = std::min(now, heard_ + late);
    mutual_ = std::min(now, mutual_ + late);
  }
  // What a sign from here is to say.
  double unheard(double now) const { return std::max(0.0, now - heard_); }
  // Since both last heard each other.
  double silence(double now) const { return now - mutual_; }
  // Who has been irregular lately, on a busy machine, is given more time than the limit and `extra`.
  bool is_silent(double now, double extra = 0) const {
    return silence(now) > std::max(limit_ + extra, kPatience * longest_);
  }

 private:
  static constexpr double kForget = 0.995, kPatience = 4;
  static constexpr double kLongest = 1;  // times the limit: a longer pause is an outage, and says nothing of the next
  double limit_, heard_, mutual_, longest_ = 0;
};

}  // namespace pycoll::tcp

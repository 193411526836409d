// The speed of the path to a peer, as the median of the kernel's recent delivery rates. A single one may come from a
// token bucket's burst or a late acknowledgement.
#pragma once
#include <algorithm>
#include <array>
#include <cstdint>
#include <limits>

namespace pycoll::tcp {

class LinkRate {
 public:
  // Bytes a second; infinity until there are a few samples.
  double get() const { return median_; }

  // sent: bytes so far. The kernel has no new rate until more of them have been acknowledged.
  bool is_due(uint64_t sent, double now) const { return sent - sent_ >= kBytes && now - sampled_ >= kInterval; }
  // rate: 0 if the kernel has none.
  void add(double rate, uint64_t sent, double now) {
    sent_ = sent;
    sampled_ = now;
    if (rate <= 0) return;
    samples_[count_++ % samples_.size()] = rate;
    const size_t count = std::min(count_, samples_.size());
    auto sorted = samples_;
    std::nth_element(sorted.begin(), sorted.begin() + count / 2, sorted.begin() + count);
    if (count >= kFewest) median_ = sorted[count / 2];
  }

 private:
  static constexpr uint64_t kBytes = 64 << 10;
  static constexpr double kInterval = 0.001;  // At this many seconds, the system call costs a fast link 0.1 %.
  static constexpr size_t kFewest = 5;

  std::array<double, 31> samples_{};
  size_t count_ = 0;
  uint64_t sent_ = 0;
  double sampled_ = 0, median_ = std::numeric_limits<double>::infinity();
};

}  // namespace pycoll::tcp

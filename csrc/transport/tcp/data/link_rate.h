// The speed of the path to a peer, as the lower tercile of the kernel's recent delivery rates. A single one may come
// from a late acknowledgement or, more often, from a token bucket's burst.
#pragma once
#include <algorithm>
#include <array>
#include <cstdint>
#include <limits>

namespace pycoll::tcp {

class LinkRate {
 public:
  // Returns the rate in bytes per second, or infinity until there are a few samples.
  double get() const { return rate_; }

  // Whether to take a sample, after `sent` bytes in all. The kernel has no new rate until more bytes have been
  // acknowledged. A sender that
  // compresses may leave the link idle for a while and then sees only bursts, so its samples span a longer time.
  bool is_due(uint64_t sent, double now, bool compresses) const {
    return sent - sent_ >= kBytes && now - sampled_ >= (compresses && count_ >= kSettled ? 16 : 1) * kInterval;
  }
  // Adds the kernel's delivery rate, or 0 if it has none. The first `arrived` bytes show only latency, so are ignored.
  void add(double rate, uint64_t sent, uint64_t arrived, double now) {
    sent_ = sent;
    sampled_ = now;
    if (rate <= 0 || arrived < kBytes) return;
    samples_[count_++ % samples_.size()] = rate;
    const size_t count = std::min(count_, samples_.size());
    if (count < 2) return;
    // Slow start makes a fast link look slow, so the first few samples count only if most of them are very low.
    const size_t place = count < kSettled ? count / 2 : count / 3;
    auto sorted = samples_;
    std::nth_element(sorted.begin(), sorted.begin() + place, sorted.begin() + count);
    rate_ = count >= kSettled || sorted[place] < kSlow ? sorted[place] : kUnknown;
  }

 private:
  static constexpr uint64_t kBytes = 64 << 10;
  static constexpr double kInterval = 0.001;  // At this many seconds, the system call costs a fast link 0.1 %.
  static constexpr size_t kSettled = 6;
  static constexpr double kSlow = 150e6, kUnknown = std::numeric_limits<double>::infinity();  // bytes per second

  std::array<double, 31> samples_{};
  size_t count_ = 0;
  uint64_t sent_ = 0;
  double sampled_ = 0, rate_ = kUnknown;
};

}  // namespace pycoll::tcp

// Decides from measurements whether lossless compression saves time. It reads no clock, so tests can drive it.
#pragma once
#include <algorithm>
#include <cstddef>

namespace pycoll {

class CompressionPolicy {
 public:
  // The link rate in bytes per second above which compression would use too much of a core to be worth trying.
  static constexpr double kFastLink = 400e6;

  // Decides whether to compress a chunk. `link_rate` is in bytes per second to its receiver, and `overlapped` means
  // that the program computes during the transfer.
  bool should_compress(size_t bytes, double link_rate, bool overlapped) {
    // Many connections that share a fast interface are each slow, but one core would have to code for all of them.
    const double rate = std::clamp(throughput_, link_rate, kSharers * link_rate);
    if (rate >= kFastLink) return false;
    if (attempted_ < kLeastSample) return true;
    // The coder works while earlier chunks travel, so it may take longer than it saves, unless the program needs the
    // core.
    const double allowed = std::min(kMostOfCore * recent_.bytes, (overlapped ? 1 : 3) * recent_.saved) / rate;
    if (kBothWays * recent_.seconds <= allowed) return true;
    until_trial_ -= double(bytes) / rate;
    if (until_trial_ > 0) return false;
    recent_.decay(0.25);
    return true;
  }

  // Records the result of compressing a chunk. `seconds` is wall-clock time, so a busy processor counts as a slow one.
  void record_attempt(size_t bytes, size_t saved, double seconds) {
    attempted_ += double(bytes);
    recent_.decay(kHorizon / (kHorizon + double(bytes)));
    recent_ = {recent_.bytes + double(bytes), recent_.saved + double(saved), recent_.seconds + seconds};
    until_trial_ = double(bytes) * recent_.seconds / recent_.bytes / kTrialShare;
  }

  // Records the throughput to all peers together, in bytes per second. The peak fades slowly, since pauses between
  // calls hide it.
  void record_throughput(double rate) { throughput_ = std::max(rate, 0.8 * throughput_); }
  double throughput() const { return throughput_; }

 private:
  static constexpr double kBothWays = 1.5;      // A rank usually decodes as much as it encodes, and twice as fast.
  static constexpr double kMostOfCore = 0.6;    // The kernel and the reduction need the rest.
  static constexpr double kSharers = 16;        // A connection with a smaller share is taken for a slow link.
  static constexpr double kHorizon = 32 << 20;  // Averages span this many bytes, or one preemption would decide.
  static constexpr double kTrialShare = 0.01;   // Trials take this share of the time while there is no gain.
  // The codec is not judged before this many bytes, so that one preemption cannot decide. They take a few milliseconds.
  static constexpr double kLeastSample = 4 << 20;

  struct Sums {
    double bytes = 0, saved = 0, seconds = 0;
    void decay(double factor) { *this = {bytes * factor, saved * factor, seconds * factor}; }
  };

  Sums recent_;
  double attempted_ = 0, throughput_ = 0, until_trial_ = 0;
};

}  // namespace pycoll

// A bitmap of a rank's channels that have new data, so that the rank polls one word and touches no idle channel.
#pragma once
#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>

namespace pycoll::shm {

class Doorbell {
 public:
  // Returns the size of a doorbell, in whole pairs of cache lines.
  static constexpr size_t bytes(size_t channels) { return ((1 + words_of(channels)) * 8 + 127) / 128 * 128; }
  // Opens the doorbell at `at`, which is zeroed.
  Doorbell(std::byte* at, size_t channels)
      : rung_(reinterpret_cast<std::atomic<uint64_t>*>(at)), words_(words_of(channels)) {}

  // Marks a channel as having new data. The sender calls it after publishing.
  void ring(size_t channel) {
    rung_[1 + channel / 64].fetch_or(uint64_t(1) << channel % 64);
    rung_->exchange(1);
  }
  // Calls visit(channel) for each channel that has rung since the last call. Only the owner calls it.
  template <class Visit>
  void answer(Visit&& visit) {
    if (!rung_->load(std::memory_order_relaxed)) return;
    rung_->exchange(0);
    for (size_t word = 0; word < words_; ++word)
      for (uint64_t bits = rung_[1 + word].load() ? rung_[1 + word].exchange(0) : 0; bits; bits &= bits - 1)
        visit(word * 64 + size_t(std::countr_zero(bits)));
  }

 private:
  static constexpr size_t words_of(size_t channels) { return (channels + 63) / 64; }

  std::atomic<uint64_t>* rung_;  // a flag that any channel has rung, followed by the bits
  size_t words_;
};

}  // namespace pycoll::shm

// Philox of philox.h, a block in each lane, over one instruction set, Isa.
#pragma once
#include "kernels/cpu/vector.h"
#include "kernels/philox.h"
#include "kernels/quantize.h"

namespace pycoll::kernels {
namespace {

// The words of successive elements, from how.index on. They are generated in batches of several vectors, because each
// round of one vector waits for a multiplication. A block is in the low halves of 64-bit lanes.
template <class Isa>
class PhiloxWords {
 public:
  static constexpr size_t kVectors = Isa::width == 64 ? 4 : 2, kBatch = kVectors * Isa::width / 2;

  explicit PhiloxWords(const Quantizer& how)
      : step_(how.step), stream_(how.stream), block_(how.index / kBatch * (kBatch / 4)), taken_(how.index % kBatch) {
    for (uint32_t round = 0; round < kRounds; ++round)
      for (int i = 0; i < 2; ++i) keys_[round][i] = splat<Wide>(uint32_t(how.seed >> 32 * i) + round * kPhiloxWeyl[i]);
  }

  // The next `count` words, at most kMostBlock, which are valid until the next call. Calls before_batch(i) with
  // i = 0, kBatch, ... for each batch that it generates.
  const uint32_t* take(size_t count, auto before_batch) {
    if (const size_t used = taken_ / kBatch * kBatch) {
      if (used < filled_) memcpy(words_, words_ + used, kBatch * sizeof(uint32_t));
      taken_ -= used, filled_ -= used;
    }
    taken_ += count;
    for (size_t i = 0; filled_ < taken_; i += kBatch, filled_ += kBatch, block_ += kBatch / 4) {
      before_batch(i);
      generate(reinterpret_cast<std::byte*>(words_ + filled_), std::make_index_sequence<kBlocks>());
    }
    return words_ + taken_ - count;
  }

 private:
  using Wide = Vector<uint64_t, Isa::width>;
  static constexpr size_t kRounds = 10, kBlocks = Isa::width / 8;

  template <size_t... half>
  static Wide swap_halves(Wide v, std::index_sequence<half...>) {
    const auto halves = as<Vector<uint32_t, Isa::width>>(v);
    return as<Wide>(__builtin_shufflevector(halves, halves, (half ^ 1)...));
  }

  // Batches are aligned, so their blocks differ only in the first word of the counter, and the vectors share half of
  // the first two rounds. Even lanes have the first half of a vector's blocks, which makes the last shuffles cheap.
  template <size_t... lane>
  void generate(std::byte* to, std::index_sequence<lane...>) const {
    constexpr auto halves = std::make_index_sequence<2 * kBlocks>();
    const Wide by_a = splat<Wide>(kPhiloxFactor[0]), by_b = splat<Wide>(kPhiloxFactor[1]);
    Wide c0[kVectors], c1[kVectors], c2[kVectors], c3[kVectors];
#pragma GCC unroll 4
    for (size_t v = 0; v < kVectors; ++v) {
      c0[v] = Wide{(v * kBlocks + lane / 2 + lane % 2 * kBlocks / 2)...} + block_;
      c1[v] = splat<Wide>(block_ >> 32), c2[v] = splat<Wide>(step_), c3[v] = splat<Wide>(stream_);
    }
#pragma GCC unroll 10
    for (size_t round = 0; round < kRounds; ++round) {
      // The last round leaves words 1 and 3 in the upper halves of c0 and c2.
      const uint64_t mixed = round + 1 < kRounds ? UINT64_MAX : UINT32_MAX;
#pragma GCC unroll 4
      for (size_t v = 0; v < kVectors; ++v) {
        const Wide a = Isa::multiply_low(c0[v], by_a), b = Isa::multiply_low(c2[v], by_b);
        c0[v] = swap_halves(b, halves) ^ (c1[v] & mixed) ^ keys_[round][0];
        c2[v] = swap_halves(a, halves) ^ (c3[v] & mixed) ^ keys_[round][1];
        c1[v] = b, c3[v] = a;
      }
    }
#pragma GCC unroll 4
    for (size_t v = 0; v < kVectors; ++v, to += 2 * Isa::width) {
      store(to, __builtin_shufflevector(c0[v], c2[v], (lane % 2 ? kBlocks + lane - 1 : lane)...));
      store(to + Isa::width, __builtin_shufflevector(c0[v], c2[v], (lane % 2 ? kBlocks + lane : lane + 1)...));
    }
  }

  Wide keys_[kRounds][2];
  uint32_t words_[kMostBlock + kBatch];
  const uint64_t step_, stream_;
  uint64_t block_;  // the first of the next batch
  size_t taken_, filled_ = 0;
};

}  // namespace
}  // namespace pycoll::kernels

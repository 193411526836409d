// Selects the largest elements of a tile, over one instruction set, Isa. Nothing is sorted. A sample predicts the
// cutoff, magnitudes become 8-bit keys on a scale around it, and a few passes count the keys above a guess until two
// guesses have few keys between them. Only those elements are compared by all of their bits. Predictions and guesses
// change the time, and never the result.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/tile_entries.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

inline constexpr int kLeastKey = INT8_MIN, kMostKey = INT8_MAX;

// Maps a size (the bits of a magnitude) to the key (size - centre) >> shift, saturated. Zero always has the least key.
struct KeyScale {
  static constexpr int kFinest = 13, kOctave = 23;  // shifts
  int32_t centre;
  int shift;

  static KeyScale around(int64_t size, int shift) {
    const int64_t least = (kMostKey << shift) + 1, most = INT32_MAX - least;
    return {int32_t(size < least ? least : size > most ? most : size), shift};
  }
  // Returns the largest size that has this key, which must not be the greatest key.
  int32_t top_of(int key) const { return centre + ((key + 1) << shift) - 1; }
};

template <class Isa, bool feedback>
class Selector {
 public:
  explicit Selector(const TileRecord& record)
      : length_(record.length), words_((length_ + kSpan - 1) / kSpan), wanted_(int(record.entries)) {
    while (sampled_ < 32 && 8 * sampled_ * kLanes<Isa> <= length_) sampled_ *= 2;
    while (2 * groups_ * length_ <= sampled_ * record.entries) groups_ *= 2;
    stride_ = length_ / sampled_;
  }

  // Selects a tile's entries. Any residual becomes in + residual. The next tile is `ahead` elements on.
  void choose(const float* in, float* residual, size_t ahead, Entries& to) {
    x_ = feedback ? residual : in;
    prefetch = {in + ahead, x_ + ahead, 0, ahead};
    const int32_t typical = sample(in, residual);
    read<feedback>(in, residual, KeyScale::around(typical - distance_, shift_));
    const Bracket bracket = find_bracket();
    if (typical && scale_.top_of(bracket.low)) distance_ += (typical - middle_of(bracket) - distance_) / 4;
    collect(bracket, to);
  }

  // Repeats the selection after the tile's values have changed.
  [[gnu::cold]] void choose_again(Entries& to) {
    rescale(scale_);
    collect(find_bracket(), to);
  }

  Prefetcher<feedback> prefetch;

 private:
  using F = Floats<Isa>;
  using Keys = Vector<int8_t, Isa::width>;
  using Sizes = Vector<int32_t, Isa::width>;
  static constexpr size_t kKeys = Isa::width, kVectors = kSpan / kKeys;

  // A range of keys around the cutoff: those above `high` are chosen, and those up to `low` are not.
  struct Bracket {
    int low, high;
    int above_low, above_high;  // the counts of keys above each; the first may be an upper bound
    int between() const { return above_low - above_high; }
  };

  // Returns the mean of the largest sizes of groups of about length / wanted elements, which is near the cutoff.
  int32_t sample(const float* in, const float* residual) const {
    if (length_ < kLanes<Isa>) return 0;
    Sizes sum{};
    for (size_t group = 0; group < groups_; ++group) {
      Sizes most{};
      for (size_t i = group; i < sampled_; i += groups_) {
        F x = load_floats<F>(in + i * stride_);
        if constexpr (feedback) x += load_floats<F>(residual + i * stride_);
        const Sizes sizes = as<Sizes>(x) & INT32_MAX;
        most = sizes > most ? sizes : most;
      }
      sum += most >> __builtin_ctzll(groups_ * kLanes<Isa>);
    }
    return total(sum);
  }

  template <bool adds>
  static void read_span(const float* in, float* residual, KeyScale scale, Keys* keys) {
#pragma GCC unroll 4
    for (size_t k = 0; k < kVectors; ++k) {
      Sizes wide[4];
#pragma GCC unroll 4
      for (size_t v = 0; v < 4; ++v) {
        const size_t i = k * kKeys + v * kLanes<Isa>;
        F x = load_floats<F>(in + i);
        if constexpr (adds) store_floats(residual + i, x += load_floats<F>(residual + i));
        wide[v] = ((as<Sizes>(x) & INT32_MAX) - scale.centre) >> scale.shift;
      }
      keys[k] = Isa::saturate(wide);
    }
  }

  template <bool adds>
  void read(const float* in, float* residual, KeyScale scale) {
    scale_ = scale;
    size_t at = 0;
    auto fetch = prefetch;
    for (const size_t length = length_; at + kSpan <= length; at += kSpan) {
      fetch(2);
      read_span<adds>(in + at, adds ? residual + at : nullptr, scale, keys_ + at / kKeys);
    }
    prefetch = fetch;
    if (at == length_) return;
    float last[kSpan] = {}, sums[kSpan] = {};
    memcpy(last, in + at, (length_ - at) * 4);
    if constexpr (adds) memcpy(sums, residual + at, (length_ - at) * 4);
    read_span<adds>(last, sums, scale, keys_ + at / kKeys);
    if constexpr (adds) memcpy(residual + at, sums, (length_ - at) * 4);
  }

  [[gnu::noinline]] void rescale(KeyScale scale) { read<false>(x_, nullptr, scale); }

  int count_above(int key) {
    using Halves = Vector<uint16_t, Isa::width>;
    const Keys bound = splat<Keys>(int8_t(key));
    Keys counts[kVectors] = {};
    prefetch(kBurst);
#pragma GCC unroll 4
    for (size_t w = 0; w < words_; ++w) {
      for (size_t v = 0; v < kVectors; ++v) counts[v] -= keys_[w * kVectors + v] > bound;
    }
    Halves sums{};
    for (const Keys count : counts) sums += (as<Halves>(count) & 0xff) + (as<Halves>(count) >> 8);
    return total(sums);
  }

  // Brackets the cutoff by the secant method on the logarithm of the count, from the last tiles' slope on. Guesses aim
  // a little beyond the wanted count, so that the bracket closes from both sides. Bisection bounds the number of
  // passes.
  Bracket search(int guess) {
    // Zeros are never chosen, so the least key needs no count where only they have it.
    const int floor = scale_.top_of(kLeastKey) ? kLeastKey - 1 : kLeastKey;
    const float keys_per_size = 1 / float(1 << scale_.shift);
    Bracket b{floor, kMostKey, int(length_) + kFew + 1, 0};
    for (int haste = 1; b.high - b.low > 1 && b.between() > kFew; haste *= haste < 4096 ? 2 : 1) {
      guess = guess <= b.low ? b.low + 1 : guess >= b.high ? b.high - 1 : guess;
      const int count = count_above(guess);
      if (count >= wanted_) b.low = guess, b.above_low = count;
      if (count <= wanted_) b.high = guess, b.above_high = count;
      const int aim = count > wanted_ ? wanted_ - (wanted_ < kFew / 2 ? wanted_ / 2 : kFew / 4) : wanted_ + kFew / 4;
      const float excess = log_of(count) - log_of(aim);
      if (haste >= 16) {
        guess = (b.low + b.high) / 2;
      } else if (b.low == floor || b.above_high == 0) {
        guess += int(excess * float(haste) * sizes_per_doubling_ * keys_per_size);
      } else if (b.low < b.high) {
        const float slope = float(b.high - b.low) / (log_of(b.above_low) - log_of(b.above_high));
        guess += int(excess * slope);
        const float sizes = slope / keys_per_size;
        sizes_per_doubling_ += ((sizes < 0x1p26f ? sizes : 0x1p26f) - sizes_per_doubling_) / 4;
      }
    }
    return b;
  }

  int64_t middle_of(const Bracket& b) const {
    return scale_.centre + (int64_t(b.low + b.high + 2) << scale_.shift) / 2;
  }

  // Brackets the cutoff, on other scales if necessary. The next tile gets a finer scale if many elements share the
  // cutoff's key, and a coarser one if that key saturated.
  Bracket find_bracket() {
    Bracket b = search(0);
    if (b.between() <= kFew || b.low == kLeastKey) return b;
    if (b.low > kLeastKey && b.high < kMostKey) {
      shift_ -= shift_ > KeyScale::kFinest;
      return b;
    }
    shift_ += shift_ < KeyScale::kOctave;
    const int octave = int(middle_of(b) >> KeyScale::kOctave) + kLeastKey;
    rescale(KeyScale::around(0, KeyScale::kOctave));
    b = search(octave);
    if (b.between() <= kFew || b.low == kLeastKey) return b;
    // This scale spans two octaves around the cutoff's, so the search ends inside it.
    rescale(KeyScale::around(middle_of(b), KeyScale::kOctave - 7));
    return search(0);
  }

  uint64_t above(size_t word, Keys bound) const {
    uint64_t bits = 0;
    for (size_t v = 0; v < kVectors; ++v)
      bits |= uint64_t(Isa::signs_of_bytes(keys_[word * kVectors + v] > bound)) << v * kKeys;
    return bits;
  }

  void collect(const Bracket& bracket, Entries& to) {
    const Keys low = splat<Keys>(int8_t(bracket.low)), high = splat<Keys>(int8_t(bracket.high));
    auto fetch = prefetch;
    uint64_t between[kMostWords], nonzero = 0;
    for (size_t w = 0, words = words_; w < words; ++w) {
      if (w % 2) fetch(1);
      const uint64_t sure = above(w, high), bits = above(w, low) ^ sure;
      to.chosen[w] = sure, between[w] = bits;
      nonzero = 2 * nonzero + (bits != 0);
    }
    fetch(kBurst);
    if (nonzero) choose_between(bracket, between, nonzero, to.chosen);
    to.count = list_ones<Isa>(to.chosen, words_, size_t(wanted_), to.positions, [&] { fetch(1); });
    fetch(kBurst);
    prefetch = fetch;
    to.gather(x_);
  }

  // Chooses among the elements in the bracket. `nonzero` has a bit for each nonzero word of `between`, the last lowest.
  void choose_between(const Bracket& bracket, const uint64_t* between, uint64_t nonzero, uint64_t* chosen) const {
    uint16_t places[kMostTile];
    int32_t sizes[kMostTile + kFew];
    size_t count = 0;
    while (nonzero) {
      const size_t top = size_t(63 - __builtin_clzll(nonzero)), w = words_ - 1 - top;
      nonzero ^= uint64_t(1) << top;
      for (uint64_t bits = between[w]; bits; bits &= bits - 1, ++count) {
        places[count] = uint16_t(w * kSpan + size_t(__builtin_ctzll(bits)));
        sizes[count] = as<int32_t>(x_[places[count]]) & INT32_MAX;
      }
    }
    const int missing = wanted_ - bracket.above_high;
    auto [size, ties] =
        count <= kFew ? cutoff_by_rank<Isa>(sizes, count, missing) : cutoff_by_bisection<Isa>(sizes, count, missing);
    for (size_t i = 0; i < count; ++i) {
      const bool tie = (sizes[i] == size) & (ties > 0);
      ties -= tie;
      chosen[places[i] / kSpan] |= uint64_t((sizes[i] > size) | tie) << places[i] % kSpan;
    }
  }

  const size_t length_, words_;
  const int wanted_;
  size_t sampled_ = 1, groups_ = 1, stride_;  // vectors of the sample, groups in each lane, elements between vectors
  const float* x_ = nullptr;
  KeyScale scale_{};
  int shift_ = 17;
  int64_t distance_ = 0;  // a moving average of how far the cutoff lies below the sample's result
  float sizes_per_doubling_ = 0x1p21f;
  Keys keys_[kMostTile / kKeys];
};

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

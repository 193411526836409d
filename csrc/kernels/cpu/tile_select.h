// Which elements of a tile are the largest, over one instruction set, Isa. Nothing is sorted: magnitudes become keys of
// 16 bits, a few passes count the keys above a guess until two guesses have few keys between them, and only those
// elements are compared by all of their bits. Guesses change the time, and never the result.
//
// In an anonymous namespace, and nothing from std is called, as reduce_body.h says why.
#pragma once
#include "kernels/cpu/tile_entries.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

// A key is the upper half of a magnitude's bits, rounded up, plus kZeroKey. So only a zero has the least key.
inline constexpr int kZeroKey = -0x4000;

// The bits of the largest magnitude that has this key.
inline uint32_t top_of(int key) {
  return uint32_t(key - kZeroKey) << 16;
}

template <class Isa, bool feedback>
class Selector {
 public:
  explicit Selector(const TileRecord& record)
      : length_(record.length), words_((length_ + kSpan - 1) / kSpan), wanted_(int(record.entries)) {}

  // Reads a tile. Where there is a residual, it becomes in + residual. The next tile is `ahead` elements on.
  void read(const float* in, float* residual, size_t ahead) {
    x_ = feedback ? residual : in;
    next_[0] = in + ahead, next_[1] = x_ + ahead;
    Keys most = splat<Keys>(kZeroKey);
    size_t at = 0;
    const auto fetch = prefetcher(0);
    for (const size_t length = length_; at + kSpan <= length; at += kSpan) {
      fetch(at / kSpan);
      most = larger(most, read_span(in + at, feedback ? residual + at : nullptr, at));
    }
    if (at < length_) {
      float last[kSpan] = {}, sums[kSpan] = {};
      memcpy(last, in + at, (length_ - at) * 4);
      if constexpr (feedback) memcpy(sums, residual + at, (length_ - at) * 4);
      most = larger(most, read_span(last, sums, at));
      if constexpr (feedback) memcpy(residual + at, sums, (length_ - at) * 4);
    }
    largest_ = fold<kKeys / 2>(most, larger);
    typical_ = total(Keys(most >> 4)) * 16 / kKeys;
    if (feedback && has_non_finite()) make_nans_canonical(residual);
  }

  bool has_non_finite() const { return top_of(largest_) >= 0x7f800000; }

  void choose(Entries& to) {
    const Bracket bracket = search();
    const auto fetch = prefetcher(2);
    Between between;
    size_t found = 0;
    for (size_t w = 0, words = words_; w < words; ++w) {
      fetch(w);
      const uint64_t sure = above(w, bracket.high), bits = above(w, bracket.low) ^ sure;
      to.chosen[w] = sure;
      between.bits[found] = bits, between.first[found] = uint16_t(w * kSpan);
      found += bits != 0;
    }
    between.words = found;
    if (bracket.low < bracket.high) choose_between(bracket, between, to.chosen);
    to.count = list_ones(to.chosen, words_, size_t(wanted_), to.positions, prefetcher(3));
#pragma GCC unroll 8
    for (size_t i = 0; i < to.count; ++i) to.values[i] = x_[to.positions[i]];
  }

  // Writes the values to their places in x.
  void scatter(const Entries& from, float* x) const { from.scatter(x); }

 private:
  using F = Floats<Isa>;
  using Keys = Vector<int16_t, Isa::width>;
  using Sizes = Vector<int32_t, Isa::width>;
  static constexpr int kKeys = Isa::width / 2;
  static constexpr auto larger = [](Keys a, Keys b) { return a > b ? a : b; };

  // The keys above `high` are chosen, and those up to `low` are not.
  struct Bracket {
    int low, high;
    int above_low, above_high;  // their numbers; the first is a bound while `low` is kZeroKey
  };

  // The words that have an element between the two.
  struct Between {
    uint64_t bits[kMostWords];
    uint16_t first[kMostWords];
    size_t words;
  };

  // Four passes over this tile each ask for a quarter of the next, so that memory is busy meanwhile.
  Prefetcher<feedback> prefetcher(size_t quarter) const {
    return {next_[0] + quarter * (length_ / 4), next_[1] + quarter * (length_ / 4)};
  }

  template <size_t... lane>
  static Keys upper_halves(BitsOf<F> a, BitsOf<F> b, std::index_sequence<lane...>) {
    return __builtin_shufflevector(as<Keys>(a), as<Keys>(b), (2 * lane + 1)...);
  }

  // Returns the largest key of each lane.
  Keys read_span(const float* in, float* residual, size_t at) {
    const auto key_above = [&](size_t i) {
      F x = load_floats<F>(in + i);
      if constexpr (feedback) store_floats(residual + i, x += load_floats<F>(residual + i));
      return BitsOf<F>((as<BitsOf<F>>(x) & 0x7fffffffu) + (0xffffu + (uint32_t(kZeroKey) << 16)));
    };
    Keys most = splat<Keys>(kZeroKey), *const to = keys_ + at / kKeys;
    for (size_t i = 0; i < kSpan; i += kKeys) {
      const Keys keys = upper_halves(key_above(i), key_above(i + kKeys / 2), std::make_index_sequence<kKeys>());
      to[i / kKeys] = keys;
      most = larger(most, keys);
    }
    return most;
  }

  // A sum's NaN is quiet, so its key was at least the canonical one's, and largest_ remains an upper bound.
  [[gnu::cold]] void make_nans_canonical(float* sums) {
    for (size_t i = 0; i < length_; ++i) {
      if (sums[i] == sums[i]) continue;
      sums[i] = quiet_nan<float>();
      keys_[i / kKeys][i % kKeys] = int16_t(int(as<uint32_t>(sums[i]) >> 16) + kZeroKey);
    }
  }

  int count_above(int key, bool is_first) const {
    constexpr size_t vectors = kSpan / kKeys;
    const Keys bound = splat<Keys>(int16_t(key));
    Keys counts[2] = {};
    const auto fetch = prefetcher(1);
#pragma GCC unroll 2
    for (size_t w = 0; w < words_; ++w) {
      if (is_first) fetch(w);
      for (size_t v = 0; v < vectors; ++v) count_greater(counts[v % 2], keys_[w * vectors + v], bound);
    }
    return total(Keys(counts[0] + counts[1]));
  }

  uint64_t above(size_t word, int key) const {
    const Keys* const keys = keys_ + word * (kSpan / kKeys);
    const uint64_t low = bits_above<Isa>([keys](size_t i) { return keys[i / kKeys]; }, key);
    const uint64_t high = bits_above<Isa>([keys](size_t i) { return keys[(32 + i) / kKeys]; }, key);
    return low | high << 32;
  }

  // The first guess is as far below this tile's typical large key as the last tile's result was below its own. Later
  // ones aim a little beyond the wanted count, so that the bracket closes from both sides.
  Bracket search() {
    Bracket b{kZeroKey, largest_, int(length_), 0};
    int guess = typical_ - distance_;
    for (int haste = 1; b.high - b.low > 1 && b.above_low - b.above_high > kFew; haste *= haste < 4096 ? 2 : 1) {
      guess = guess <= b.low ? b.low + 1 : guess >= b.high ? b.high - 1 : guess;
      const int count = count_above(guess, haste == 1);
      if (count >= wanted_) b.low = guess, b.above_low = count;
      if (count <= wanted_) b.high = guess, b.above_high = count;
      const int aim = count > wanted_ ? wanted_ - (wanted_ < kFew / 2 ? wanted_ / 2 : kFew / 4) : wanted_ + kFew / 4;
      const float excess = log_of(count) - log_of(aim);
      if (b.low == kZeroKey || b.above_high == 0) {
        guess += int(excess * float(haste) * keys_per_doubling_);
      } else if (b.low < b.high) {
        const float slope = float(b.high - b.low) / (log_of(b.above_low) - log_of(b.above_high));
        guess = haste < 16 ? guess + int(excess * slope) : (b.low + b.high) / 2;
        keys_per_doubling_ += ((slope < 1024 ? slope : 1024) - keys_per_doubling_) / 4;
      }
    }
    if (b.low > kZeroKey) distance_ = typical_ - (b.low + b.high) / 2;
    return b;
  }

  // Bisects the bits of the magnitudes. Before each step, more than enough are above `low`, and too few above `high`.
  static Cutoff cutoff_by_bisection(const int32_t* sizes, size_t count, int missing, const Bracket& bracket) {
    uint32_t low = top_of(bracket.low), high = int(count) > missing ? top_of(bracket.high) : low;
    high = high < INT32_MAX ? high : INT32_MAX;
    int ties = missing;
    while (high - low > 1) {
      const uint32_t middle = low + (high - low) / 2;
      Sizes counts{};
      for (size_t i = 0; i < count; i += kLanes<Isa>) counts -= load<Sizes>(bytes_at(sizes + i)) > int32_t(middle);
      const int found = total(counts);
      low = found >= missing ? middle : low;
      high = found <= missing ? middle : high;
      ties = found <= missing ? missing - found : ties;
    }
    return {int32_t(high), ties};
  }

  void choose_between(const Bracket& bracket, const Between& between, uint64_t* chosen) const {
    uint16_t places[kMostTile + kGroup];
    int32_t sizes[kMostTile + kFew];
    const size_t count = list_few_ones<2>(between.bits, between.words, places, [](size_t) {});
    for (size_t i = 0; i < count; ++i) {
      places[i] = uint16_t(between.first[places[i] / kSpan] + places[i] % kSpan);
      sizes[i] = as<int32_t>(x_[places[i]]) & 0x7fffffff;
    }
    store(bytes_at(sizes + count), Sizes{});
    const int missing = wanted_ - bracket.above_high;
    auto [size, ties] = count <= kFew ? cutoff_by_rank<Isa>(sizes, count, missing)
                                      : cutoff_by_bisection(sizes, count, missing, bracket);
    for (size_t i = 0; i < count; ++i) {
      const bool tie = (sizes[i] == size) & (ties > 0);
      ties -= tie;
      chosen[places[i] / kSpan] |= uint64_t((sizes[i] > size) | tie) << places[i] % kSpan;
    }
  }

  const size_t length_, words_;
  const int wanted_;
  const float *x_ = nullptr, *next_[2] = {};
  int largest_ = 0, typical_ = 0;  // keys: of the tile, and the mean of each lane's largest
  int distance_ = 128;             // a factor of 2
  float keys_per_doubling_ = 32;
  Keys keys_[kMostTile / kKeys];
};

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

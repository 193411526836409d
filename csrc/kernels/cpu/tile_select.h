// Which elements of a tile are the largest, over one instruction set, Isa. Nothing is sorted: magnitudes become keys of
// 16 bits, a few passes count the keys above a guess until two guesses have few keys between them, and only those
// elements are compared by all of their bits. Guesses change the time, and never the result.
//
// In an anonymous namespace, and nothing from std is called, as reduce_body.h says why.
#pragma once
#include "kernels/cpu/bit_string.h"
#include "kernels/cpu/quantize_body.h"
#include "kernels/tile_layout.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

inline constexpr size_t kSpan = 64;  // elements whose bits make a word
inline constexpr size_t kMostWords = kMostTile / kSpan;

// A key is the upper half of a magnitude's bits, rounded up, plus kZeroKey. So only a zero has the least key.
inline constexpr int kZeroKey = -0x4000;

// The bits of the largest magnitude that has this key.
inline uint32_t top_of(int key) {
  return uint32_t(key - kZeroKey) << 16;
}

template <class Isa>
class Selector {
 public:
  explicit Selector(const TileRecord& record)
      : length_(record.length), words_((length_ + kSpan - 1) / kSpan), wanted_(int(record.entries)) {}

  // Reads a tile. Where there is a residual, it becomes in + residual. The next tile is `ahead` elements on.
  template <bool feedback>
  void read(const float* in, float* residual, size_t ahead) {
    x_ = feedback ? residual : in;
    next_[0] = in + ahead, next_[1] = x_ + ahead;
    Keys most = splat<Keys>(kZeroKey);
    size_t at = 0;
    for (; at + kSpan <= length_; at += kSpan) {
      fetch(0, at / kSpan);
      most = larger(most, read_span<feedback>(in + at, feedback ? residual + at : nullptr, at));
    }
    if (at < length_) {
      float last[kSpan] = {}, sums[kSpan] = {};
      memcpy(last, in + at, (length_ - at) * 4);
      if constexpr (feedback) memcpy(sums, residual + at, (length_ - at) * 4);
      most = larger(most, read_span<feedback>(last, sums, at));
      if constexpr (feedback) memcpy(residual + at, sums, (length_ - at) * 4);
    }
    largest_ = fold<kKeys / 2>(most, larger);
    typical_ = total(Keys(most >> 4)) * 16 / kKeys;
  }

  bool has_non_finite() const { return top_of(largest_) >= 0x7f800000; }

  // Sets a bit for each element that is sent.
  void choose(uint64_t* chosen) {
    const Bracket bracket = search();
    Between between;
    size_t found = 0;
    for (size_t w = 0; w < words_; ++w) {
      fetch(2, w);
      const uint64_t sure = chosen[w] = above(w, bracket.high), bits = above(w, bracket.low) & ~sure;
      between.bits[found] = bits, between.first[found] = uint16_t(w * kSpan);
      found += bits != 0;
    }
    between.words = found;
    if (bracket.low < bracket.high) choose_between(bracket, between, chosen);
  }

  // The places of the chosen elements, as list_ones() has them.
  size_t list(const uint64_t* chosen, uint16_t* places) const {
    return list_ones(chosen, words_, size_t(wanted_), places, [this](size_t w) { fetch(3, w); });
  }

 private:
  using F = Floats<Isa>;
  using Keys = Vector<int16_t, Isa::width>;
  using Sizes = Vector<int32_t, Isa::width>;
  static constexpr int kKeys = Isa::width / 2;
  static constexpr int kFew = 32;  // elements that are quicker to compare than to tell apart by another pass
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
  void fetch(size_t quarter, size_t word) const {
    for (const float* const next : next_) __builtin_prefetch(next + quarter * (length_ / 4) + word * (kSpan / 4), 0, 2);
  }

  template <class V>
  static int total(V v) {
    return fold<int(sizeof(V) / sizeof(v[0])) / 2>(v, [](V a, V b) { return a + b; });
  }

  template <size_t... lane>
  static Keys upper_halves(BitsOf<F> a, BitsOf<F> b, std::index_sequence<lane...>) {
    return __builtin_shufflevector(as<Keys>(a), as<Keys>(b), (2 * lane + 1)...);
  }

  // Returns the largest key of each lane.
  template <bool feedback>
  Keys read_span(const float* in, float* residual, size_t at) {
    const auto key_above = [&](size_t i) {
      F x = load_floats<F>(in + i);
      if constexpr (feedback) store_floats(residual + i, x = canonical(F(x + load_floats<F>(residual + i))));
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

  int count_above(int key, bool is_first) const {
    constexpr size_t vectors = kSpan / kKeys;
    const Keys bound = splat<Keys>(int16_t(key));
    Keys counts[2] = {};
    for (size_t w = 0; w < words_; ++w) {
      if (is_first) fetch(1, w);
      for (size_t v = 0; v < vectors; ++v) counts[v % 2] -= keys_[w * vectors + v] > bound;
    }
    return total(Keys(counts[0] + counts[1]));
  }

  uint64_t above(size_t word, int key) const {
    const Keys* const keys = keys_ + word * (kSpan / kKeys);
    const Keys bound = splat<Keys>(int16_t(key));
    uint64_t bits = 0;
    for (size_t v = 0; v < kSpan / kKeys; v += 2)
      bits |= uint64_t(Isa::signs_of_halves(Keys(keys[v] > bound), Keys(keys[v + 1] > bound))) << v * kKeys;
    return bits;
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
      const int excess = count - wanted_ + (count > wanted_ ? kFew / 4 : -kFew / 4);
      if (b.low == kZeroKey || b.above_high == 0) {
        guess += int(float(excess * haste) * keys_per_element_);
      } else if (b.low < b.high) {
        const float slope = float(b.high - b.low) / float(b.above_low - b.above_high);
        guess = haste < 16 ? guess + int(float(excess) * slope) : (b.low + b.high) / 2;
        keys_per_element_ = slope < 16 ? slope : 16;
      }
    }
    if (b.low > kZeroKey) distance_ = typical_ - (b.low + b.high) / 2;
    return b;
  }

  // Bisects the bits of the magnitudes. Before each step, more than enough are above `low`, and too few above `high`.
  void choose_between(const Bracket& bracket, const Between& between, uint64_t* chosen) const {
    uint16_t places[kMostTile];
    int32_t sizes[kMostTile + kLanes<Isa>];
    size_t count = 0;
    for (size_t w = 0; w < between.words; ++w)
      for (uint64_t bits = between.bits[w]; bits; bits &= bits - 1)
        places[count++] = uint16_t(between.first[w] + __builtin_ctzll(bits));
    for (size_t i = 0; i < count; ++i) sizes[i] = as<int32_t>(x_[places[i]]) & 0x7fffffff;
    store(bytes_at(sizes + count), Sizes{});
    const int missing = wanted_ - bracket.above_high;
    uint32_t low = top_of(bracket.low), high = int(count) > missing ? top_of(bracket.high) : low;
    int ties = missing;  // that are taken of those equal to `high`, the first ones
    while (high - low > 1) {
      const uint32_t middle = low + (high - low) / 2;
      Sizes counts{};
      for (size_t i = 0; i < count; i += kLanes<Isa>) counts -= load<Sizes>(bytes_at(sizes + i)) > int32_t(middle);
      const int found = total(counts);
      low = found >= missing ? middle : low;
      high = found <= missing ? middle : high;
      ties = found <= missing ? missing - found : ties;
    }
    for (size_t i = 0; i < count; ++i) {
      const bool tie = (uint32_t(sizes[i]) == high) & (ties > 0);
      ties -= tie;
      chosen[places[i] / kSpan] |= uint64_t((uint32_t(sizes[i]) > high) | tie) << places[i] % kSpan;
    }
  }

  const size_t length_, words_;
  const int wanted_;
  const float *x_ = nullptr, *next_[2] = {};
  int largest_ = 0, typical_ = 0;  // keys: of the tile, and the mean of each lane's largest
  int distance_ = 128;             // a factor of 2
  float keys_per_element_ = 0.25f;
  Keys keys_[kMostTile / kKeys];
};

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

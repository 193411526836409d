// The selection of tile_select.h for AVX-512, which can compress vectors. A sample predicts a bound somewhat below the
// least magnitude that is sent. One pass copies the elements above it, and all further passes read only these
// candidates. The prediction changes the time, and never the result.
//
// In an anonymous namespace, and nothing from std is called, as reduce_body.h says why.
#pragma once
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/tile_entries.h"
#include "kernels/cpu/tiles_table.h"

namespace pycoll::kernels {
namespace {
namespace tiled {

// For tiles whose length is a multiple of kFilteredTile.
template <class Isa, bool feedback>
class Filter {
 public:
  explicit Filter(const TileRecord& record)
      : length_(record.length), wanted_(int(record.entries)), has_bitmap_(record.low_bits == 0) {
    while (groups_ < kSampled && 2 * groups_ * length_ <= kSampled * record.entries) groups_ *= 2;
  }

  void read(const float* in, float* residual, size_t ahead) {
    x_ = feedback ? residual : in;
    next_ = {in + ahead, x_ + ahead};
    typical_ = sample(in, residual);
    filter(bound_below(2.5f), [=, next = next_, line = size_t(0)](size_t i) mutable {
      if (i % kSpan) next(line++);
      F x = load_floats<F>(in + i);
      if constexpr (feedback) store_floats(residual + i, x += load_floats<F>(residual + i));
      return x;
    });
    fetched_ = length_ / kLineFloats / 4 * 3;
    if (feedback && has_non_finite()) {
      for (size_t i = 0; i < length_; i += kStep) store_floats(residual + i, canonical(load_floats<F>(residual + i)));
      filter_again(bound_);
    }
    if (count_ < wanted_ && bound_) filter_again(bound_below(7));
    if (count_ < wanted_ && bound_) filter_again(0);
  }

  bool has_non_finite() const { return largest_ >= kInfinity; }

  void choose(Entries& to) {
    Cutoff cutoff = count_ > wanted_ ? search() : Cutoff{bound_, 0};
    if (cutoff.size) learn(float(typical_ - cutoff.size));
    size_t count = 0;
    const auto take = [&](Sizes x) {
      uint32_t mask = above(x, cutoff.size);
      if (cutoff.ties) [[unlikely]]
        for (uint32_t equal = above(x, cutoff.size - 1) ^ mask; equal && cutoff.ties; equal &= equal - 1, --cutoff.ties)
          mask |= equal & -equal;
      store(bytes_at(to.values + count), compress(x, mask));
      return mask;
    };
    if (has_bitmap_) {
      for (size_t i = 0, length = length_; i < length; i += kStep) {
        const uint32_t mask = take(load<Sizes>(bytes_at(x_ + i)));
        store(bytes_at(to.chosen) + i / 8, uint16_t(mask));
        count += ones(mask);
      }
    } else {
      for_candidates([&](Sizes x, size_t i) {
        const uint32_t mask = take(x);
        Isa::store_u16(bytes_at(to.positions + count), compress(load<Sizes>(bytes_at(places_ + i)), mask));
        count += ones(mask);
      });
    }
    to.count = count;
    while (fetched_ < length_ / kLineFloats) next_(fetched_++);
  }

  void scatter(const Entries& from, float* x) const {
    if (!has_bitmap_) return from.scatter(x);
    const float* values = from.values;
    for (size_t i = 0, length = length_; i < length; i += kStep) {
      const auto mask = load<uint16_t>(bytes_at(from.chosen) + i / 8);
      _mm512_storeu_ps(x + i, _mm512_mask_expand_ps(_mm512_loadu_ps(x + i), mask, _mm512_loadu_ps(values)));
      values += ones(mask);
    }
  }

 private:
  using F = Floats<Isa>;
  using Sizes = Vector<int32_t, Isa::width>;
  static constexpr size_t kStep = kLanes<Isa>, kSampled = kFilteredTile / kStep;  // elements; vectors
  static constexpr int32_t kInfinity = 0x7f800000;
  static constexpr float kOctave = 0x1p23f;  // what doubling adds to the bits of a magnitude
  static constexpr auto larger = [](Sizes a, Sizes b) { return a > b ? a : b; };

  static size_t ones(uint64_t mask) { return size_t(_mm_popcnt_u64(mask)); }
  static uint32_t above(Sizes x, int32_t size) {
    return _mm512_cmpgt_epi32_mask(as<__m512i>(Sizes(x & INT32_MAX)), _mm512_set1_epi32(size));
  }
  // The lanes behind the compressed ones keep their values: zeroing them has a false dependency on some processors.
  static Sizes compress(Sizes x, uint32_t mask) {
    return as<Sizes>(_mm512_mask_compress_epi32(as<__m512i>(x), __mmask16(mask), as<__m512i>(x)));
  }

  // The mean of the largest magnitudes of groups of about length / wanted elements. In any distribution, that is near
  // the cutoff.
  int32_t sample(const float* in, const float* residual) const {
    const size_t stride = length_ / kSampled;
    Sizes sum{};
    for (size_t group = 0; group < groups_; ++group) {
      Sizes most{};
      for (size_t i = group * stride; i < length_; i += groups_ * stride) {
        F x = load_floats<F>(in + i);
        if constexpr (feedback) x += load_floats<F>(residual + i);
        most = larger(most, as<Sizes>(x) & INT32_MAX);
      }
      sum += most >> __builtin_ctzll(groups_ * kStep);
    }
    return total(sum);
  }

  // So many mean deviations below the predicted cutoff. Whatever is not finite is above it.
  int32_t bound_below(float deviations) const {
    const float bound = float(typical_) - distance_ - deviations * deviation_ - 256;
    return bound <= 0 ? 0 : bound < float(kInfinity) ? int32_t(bound) : kInfinity - 1;
  }

  // Errors are clipped, so that one odd tile does not slow down many.
  void learn(float distance) {
    const float limit = 4 * deviation_ + kOctave / 16, whole = distance - distance_;
    const float error = whole > limit ? limit : whole < -limit ? -limit : whole;
    distance_ += error / 8;
    deviation_ += (__builtin_fabsf(error) + 1 - deviation_) / 8;
  }

  void filter(int32_t bound, auto at) {
    size_t count = 0;
    Sizes places = iota<Sizes>(), most{};
    const bool has_places = !has_bitmap_;
    for (size_t word = 0, words = length_ / kSpan; word < words; ++word) {
      Sizes x[kSpan / kStep];
#pragma GCC unroll 4
      for (size_t v = 0; v < kSpan / kStep; ++v) x[v] = as<Sizes>(at(word * kSpan + v * kStep));
#pragma GCC unroll 4
      for (size_t v = 0; v < kSpan / kStep; ++v, places += kStep) {
        const uint32_t mask = above(x[v], bound);
        store(bytes_at(candidates_ + count), compress(x[v], mask));
        if (has_places) store(bytes_at(places_ + count), compress(places, mask));
        count += ones(mask);
      }
    }
    memset(candidates_ + count, 0, 2 * sizeof(Sizes));
    for (size_t i = 0; i < count; i += kStep) most = larger(most, load<Sizes>(bytes_at(candidates_ + i)) & INT32_MAX);
    bound_ = bound, count_ = int(count), largest_ = fold<kStep / 2>(most, larger);
  }

  [[gnu::noinline]] void filter_again(int32_t bound) {
    filter(bound, [x = x_](size_t i) { return load_floats<F>(x + i); });
  }

  // These passes prefetch the last quarter of the next tile, so that memory is busy meanwhile.
  [[gnu::always_inline]] void for_candidates(auto visit) {
    const Prefetcher<feedback> next = next_;
    const size_t count = size_t(count_), lines = length_ / kLineFloats;
    size_t line = fetched_;
    for (size_t i = 0; i < count; i += 2 * kStep) {
      if (line < lines) next(line++), next(line++);
      visit(load<Sizes>(bytes_at(candidates_ + i)), i);
      visit(load<Sizes>(bytes_at(candidates_ + i + kStep)), i + kStep);
    }
    fetched_ = line;
  }

  // The secant method on the logarithm of the count, starting with the last tiles' slope. Too many magnitudes are above
  // `low`, and too few above `high`. Guesses aim a little beyond the wanted count, so that the two close in from both
  // sides. Bisection bounds the number of passes.
  Cutoff search() {
    int32_t low = bound_, high = largest_, last = low;
    int above_low = count_, above_high = 0;
    float slope = slope_, last_log = log_of(count_);
    for (int pass = 0; above_low - above_high > kFew; ++pass) {
      if (high - low == 1) return {high, wanted_ - above_high};
      const int aim = wanted_ + (above_low - wanted_ > wanted_ - above_high ? kFew / 4 : -kFew / 4);
      const int64_t secant = last + int64_t((last_log - log_of(aim)) * slope);
      const int32_t guess = pass < 8 && low < secant && secant < high ? int32_t(secant) : low + (high - low) / 2;
      Sizes counts{};
      for_candidates([&](Sizes x, size_t) { count_greater(counts, x & INT32_MAX, splat<Sizes>(guess)); });
      const int count = total(counts);
      if (count == wanted_) return {guess, 0};
      if (count > wanted_) low = guess, above_low = count;
      if (count < wanted_) high = guess, above_high = count;
      slope = log_of(count) == last_log ? 4 * kOctave : float(guess - last) / (last_log - log_of(count));
      if (pass == 0 && bound_) slope_ += (slope - slope_) / 4;
      last = guess, last_log = log_of(count);
    }
    int32_t sizes[2 * kFew];
    size_t count = 0;
    for_candidates([&](Sizes x, size_t) {
      const uint32_t mask = above(x, low) ^ above(x, high);
      store(bytes_at(sizes + count), compress(x & INT32_MAX, mask));
      count += ones(mask);
    });
    const Cutoff cutoff = cutoff_by_rank<Isa>(sizes, count, wanted_ - above_high);
    // Usually all ties are taken, which choose() does faster with a lower size.
    for (size_t i = 0; i < kFew; i += kStep)
      above_high += int(ones(above(load<Sizes>(bytes_at(sizes + i)), cutoff.size - 1)));
    return above_high == wanted_ ? Cutoff{cutoff.size - 1, 0} : cutoff;
  }

  alignas(Sizes) int32_t candidates_[kMostTile + 2 * kStep], places_[kMostTile + 2 * kStep];
  const size_t length_;
  const int wanted_;
  const bool has_bitmap_;
  size_t groups_ = 1, fetched_ = 0;  // in each lane of the sample; lines of the next tile
  const float* x_ = nullptr;
  Prefetcher<feedback> next_{};
  int count_ = 0;
  int32_t typical_ = 0, bound_ = 0, largest_ = 0;  // bits of magnitudes
  float distance_ = 0, deviation_ = kOctave / 8;   // of the cutoff below typical_: moving averages
  float slope_ = kOctave / 4;                      // by which a bound rises to halve the candidates
};

}  // namespace tiled
}  // namespace
}  // namespace pycoll::kernels

// How elias.h quantizes a block and finds its step: for the CPU's bodies and a device's.
//
// An element's size is |x| times the weight of its place, and its magnitude is floor(size / unit + rounding). The unit
// is a sixteenth of the step, so that neither it nor its inverse overflows.
//
// In an anonymous namespace; element.h explains why.
#pragma once
#include "kernels/element.h"
#include "kernels/elias.h"

namespace pycoll::kernels {
namespace {
namespace elias {

// A record begins with the bits of its unit. The sign bit says that its bitmap is in groups of four elements.
inline constexpr uint32_t kGrouped = 0x80000000, kNotFinite = 0x7fc00000;
// The most bits that a magnitude has.
inline constexpr uint32_t kMostLevels = 15;
// A block whose sizes are all below this is sent as zeros, so that units are never subnormal.
inline constexpr float kLeastSize = 0x1p-110f;

// Returns the weight of a position. Weights fall by a thousandth along a block. Otherwise equal elements would all fit
// or all be zero, and the elements of a constant array would never be sent.
template <class F>
PYCOLL_ELEMENT F weight_at(F place) {
  return 0x1p-4f - place * 0x1p-26f;
}

// Returns the rounding offset, which is 1/2 from two bits on, and falls to 3/8 at one bit. Without that dead zone, an
// element that was just sent would soon be sent back, which inflates the squared gradient most where steps are coarse.
// `words` is a whole block's.
PYCOLL_ELEMENT float rounding_for(uint32_t words) {
  return 0.25f + float(words < 128 ? 128 : words < 256 ? words : 256) * 0x1p-10f;
}

// Returns the value whose integer part is the magnitude.
template <class F>
PYCOLL_ELEMENT F rounded_up(F size, float inverse_unit, float rounding) {
  return size * inverse_unit + rounding;
}
// Clamps to 1/2, since a smaller rounding offset would give zeros a smaller exponent than kExponentOfZero.
template <class F>
PYCOLL_ELEMENT F at_least_half(F rounded) {
  return rounded > 0.5f ? rounded : splat<F>(0.5f);
}
// The bits of a magnitude are the exponent of at_least_half() minus this.
inline constexpr uint32_t kExponentOfZero = 126;

// Returns what a magnitude above 0 decodes to: an eighth of a step less than its multiple. Plain rounding with error
// feedback inflates the squared gradient, which shortens Adam's steps. A larger offset delays gradients, which hurts
// near the highest stable learning rate.
template <class F>
PYCOLL_ELEMENT F value_of(F magnitude, float unit) {
  // Positive numbers order as their bits do, whose minimum takes one instruction.
  const BitsOf<F> value = as<BitsOf<F>>(F((magnitude * 16.0f - 2.0f) * unit)), most = splat<BitsOf<F>>(0x7f7fffffu);
  return as<F>(BitsOf<F>(value < most ? value : most));
}

// Returns the bits of the shorter form of the bitmap, if `groups` groups have a magnitude above 0.
PYCOLL_ELEMENT uint32_t bitmap_bits(uint32_t length, uint32_t groups) {
  const uint32_t grouped = (length + 3) / 4 + 4 * groups;
  return grouped < length ? grouped : length;
}

// Returns a * b / divisor, rounded down, for `a` and `divisor` below 2^17. A GPU has no 64-bit division.
PYCOLL_ELEMENT uint64_t scaled_by(uint32_t b, uint32_t a, uint32_t divisor) {
  const uint32_t rest = b % divisor, upper = rest * (a >> 8), lower = (upper % divisor << 8) + rest * (a & 255);
  return uint64_t(b / divisor) * a + (upper / divisor << 8) + lower / divisor;
}

// Looks for a unit whose code fits a record and leaves at most 1/64 of it empty. The bits of a float are nearly its
// logarithm, in which the length of the code is nearly linear, so the secant method takes about four trials.
class UnitSearch {
 public:
  // Starts a search. `largest` is the largest size, finite and at least kLeastSize; the code may take `budget` bits.
  PYCOLL_ELEMENT UnitSearch(float largest, uint32_t length, uint32_t budget)
      : length_(int32_t(length)),
        budget_(int32_t(budget)),
        fits_(as<int32_t>(largest) + 2 * kOctave),
        too_fine_(as<int32_t>(largest) - int32_t(kMostLevels - 1) * kOctave - 1),
        trial_(as<int32_t>(largest) - (budget < 4 * length ? first_step() : 4 * kOctave)) {}

  // Returns the next unit to try, or the result once note() has returned true.
  PYCOLL_ELEMENT float unit() const { return as<float>(trial_); }

  // Records the code's length with unit(), and returns true once the search has ended.
  PYCOLL_ELEMENT bool note(uint32_t code_bits) {
    const int32_t bits = int32_t(code_bits), slack = budget_ / 64, excess = bits - (budget_ - slack / 2);
    (bits <= budget_ ? fits_ : too_fine_) = trial_;
    has_overflowed_ |= bits > budget_;
    if ((bits <= budget_ && bits + slack >= budget_) || fits_ - too_fine_ <= 1) return trial_ = fits_, true;
    const int32_t middle = too_fine_ + (fits_ - too_fine_) / 2;
    int64_t next = middle;
    // The first slope is a guess: an octave saves a bit of each element.
    if (trials_ == 0 || (trials_ < kSecantTrials && bits != last_bits_))
      next = trial_ + step_for(excess, trials_ ? trial_ - last_ : kOctave, trials_ ? last_bits_ - bits : length_);
    if (next <= too_fine_) next = has_overflowed_ ? middle : too_fine_ + 1;
    last_ = trial_, last_bits_ = bits, ++trials_;
    trial_ = next < fits_ ? int32_t(next) : middle;
    return false;
  }

 private:
  static constexpr int32_t kOctave = 1 << 23;
  static constexpr int kSecantTrials = 8;  // Bisection follows, which bounds the trials to 36.

  // Returns the first step: an octave for each bit that an element may take. A whole block needs no division.
  PYCOLL_ELEMENT int32_t first_step() const {
    constexpr int32_t kWhole = EliasLayout::kBlock;
    return length_ == kWhole ? kOctave / kWhole * budget_ : int32_t(step_for(budget_, kOctave, length_));
  }
  // Returns excess * distance / saved, rounded toward zero. A block's code has fewer than 2^17 bits.
  PYCOLL_ELEMENT static int64_t step_for(int32_t excess, int32_t distance, int32_t saved) {
    const auto size_of = [](int32_t x) { return uint32_t(x < 0 ? -x : x); };
    const auto size = int64_t(scaled_by(size_of(distance), size_of(excess), size_of(saved)));
    return (excess ^ distance ^ saved) < 0 ? -size : size;
  }

  const int32_t length_, budget_;
  int32_t fits_, too_fine_, trial_, last_ = 0, last_bits_ = 0;
  int trials_ = 0;
  bool has_overflowed_ = false;
};

}  // namespace elias
}  // namespace
}  // namespace pycoll::kernels

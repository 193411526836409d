// The bound of feedback_rule.h over one instruction set, Isa.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/dequantize_body.h"
#include "kernels/feedback_rule.h"

namespace pycoll::kernels {
namespace {

// Applies the bound just ahead of an encoder, which then finds input and residual in the cache.
template <class Isa>
class Bound {
 public:
  // Sets up the bound for `count` elements. `residual` may be null.
  Bound(const FeedbackRule& rule, const float* in, float* residual, size_t count, uint32_t block)
      : in_(in),
        residual_(residual),
        count_(residual && rule.bound > 0 ? count : 0),
        group_(block > kSpan ? block : kSpan),
        limit_(count_ ? rule.limit() : 0),
        share_(rule.share) {}

  // Applies the bound to the residual of all elements before `end`.
  [[gnu::always_inline]] void reach(size_t end) {
    while (done_ < end && done_ < count_) apply_to_next_group();
  }

 private:
  using F = Floats<Isa>;
  using Lanes = std::make_index_sequence<kLanes<Isa>>;
  static constexpr size_t kSpan = FeedbackRule::kLeastGroup, kColumns = kSpan / 4;

  [[gnu::noinline]] void apply_to_next_group() {
    const size_t begin = done_, end = begin + group_ < count_ ? begin + group_ : count_;
    float excess = 0;
    for (size_t i = begin; i < end; i += kSpan)
      excess += i + kSpan <= end ? excess_of_span(in_ + i, residual_ + i) : excess_of_rest(i);
    if (!(excess <= 0))
      memset(residual_ + begin, 0, (end - begin) * 4);
    else if (share_ != 1)
      scale(begin, end);
    done_ = end;
  }

  [[gnu::always_inline]] float excess_of_span(const float* in, const float* residual) const {
    F sums = excess_of<kColumns>(in, residual);
    for (size_t left = kLanes<Isa>; left > 1; left /= 2) sums = sums_of_pairs(sums, sums, Lanes());
    return sums[0];
  }

  [[gnu::noinline]] float excess_of_rest(size_t begin) const {
    float in[kSpan] = {}, residual[kSpan] = {};
    memcpy(in, in_ + begin, (count_ - begin) * 4);
    memcpy(residual, residual_ + begin, (count_ - begin) * 4);
    return excess_of_span(in, residual);
  }

  // Returns the excess of `columns` columns, with each lane summing an equal number of neighbouring ones.
  template <size_t columns>
  [[gnu::always_inline]] F excess_of(const float* in, const float* residual) const {
    if constexpr (columns == kLanes<Isa>) {
      return squares_of(residual) - limit_ * squares_of(in);
    } else {
      constexpr size_t half = columns / 2;
      const F first = excess_of<half>(in, residual);
      return sums_of_pairs(first, excess_of<half>(in + half, residual + half), Lanes());
    }
  }

  [[gnu::always_inline]] static F squares_of(const float* columns) {
    const auto square = [&](size_t row) {
      const F x = load_floats<F>(columns + row * kColumns);
      return x * x;
    };
    return square(0) + square(1) + square(2) + square(3);
  }

  template <size_t... i>
  [[gnu::always_inline]] static F sums_of_pairs(F a, F b, std::index_sequence<i...>) {
    return __builtin_shufflevector(a, b, (2 * i)...) + __builtin_shufflevector(a, b, (2 * i + 1)...);
  }

  void scale(size_t i, size_t end) const {
    float* const residual = residual_;
    const float share = share_;
    for (; i + kLanes<Isa> <= end; i += kLanes<Isa>)
      store_floats(residual + i, F(load_floats<F>(residual + i) * share));
    for (; i < end; ++i) residual[i] *= share;
  }

  const float* const in_;
  float* const residual_;
  const size_t count_, group_;
  const float limit_, share_;
  size_t done_ = 0;
};

template <class Isa>
void bound_residual(const FeedbackRule& rule, const float* in, float* residual, size_t count, uint32_t block) {
  Bound<Isa>(rule, in, residual, count, block).reach(count);
}

}  // namespace
}  // namespace pycoll::kernels

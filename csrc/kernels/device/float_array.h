// An array of f32, f16 or bf16 that a kernel reads and writes as f32. The type is chosen at run time, once per tile, so
// that it does not multiply the kernels.
#pragma once
#include "core/buffer.h"
#include "kernels/device/bound.h"
#include "kernels/device/cast_body.h"

namespace pycoll::kernels::device {
namespace {

struct FloatArray {
  std::byte* data;
  uint64_t count;
  ValueFormat format;

  static FloatArray of(ConstBuffer x) {
    const ValueFormat half = x.dtype == DType::f16 ? ValueFormat::f16 : ValueFormat::bf16;
    return {const_cast<std::byte*>(x.data), x.count, is_half(x.dtype) ? half : ValueFormat::f32};
  }
  PYCOLL_DEVICE FloatArray slice(uint64_t begin, uint64_t length) const {
    return {data + begin * (format == ValueFormat::f32 ? 4 : 2), length, format};
  }

  PYCOLL_DEVICE float operator[](uint64_t i) const {
    return format == ValueFormat::f32 ? floats().data[i] : widen(halves().data[i]);
  }
  PYCOLL_DEVICE void load(uint64_t first, Packs<float>& x) const {
    if (format == ValueFormat::f32) return floats().load(first, x);
    Packs<uint16_t> y;
    halves().load(first, y);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) x[i / kPack][i % kPack] = widen(y[i / kPack][i % kPack]);
  }
  PYCOLL_DEVICE void store(uint64_t first, const Packs<float>& x) const {
    if (format == ValueFormat::f32) return floats().store(first, x);
    Packs<uint16_t> y;
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) y[i / kPack][i % kPack] = narrow(x[i / kPack][i % kPack]);
    halves().store(first, y);
  }

 private:
  using F16 = Written<ValueFormat::f16>;
  using Bf16 = Written<ValueFormat::bf16>;

  PYCOLL_DEVICE Floats floats() const { return {reinterpret_cast<float*>(data), count}; }
  PYCOLL_DEVICE Elements<uint16_t> halves() const { return {reinterpret_cast<uint16_t*>(data), count}; }
  PYCOLL_DEVICE float widen(uint16_t x) const { return format == ValueFormat::f16 ? F16::widen(x) : Bf16::widen(x); }
  PYCOLL_DEVICE uint16_t narrow(float x) const { return format == ValueFormat::f16 ? F16::narrow(x) : Bf16::narrow(x); }
};

// A source (sources.h) of such an array plus its residual.
struct FloatSource {
  FloatArray in;
  float* residual;  // or null
  float weight;     // multiplies the new residual
  FeedbackRule rule{};

  PYCOLL_DEVICE FloatSource slice(uint64_t begin, uint64_t length) const {
    return {in.slice(begin, length), residual ? residual + begin : nullptr, weight, rule};
  }

  // Loads input plus bounded residual, for a codec with blocks of `block` elements. All threads of the block call it.
  template <class C>
  PYCOLL_DEVICE void load_for(C& on, uint32_t block, uint64_t first, Packs<float>& x) const {
    in.load(first, x);
    if (!residual) return;
    Packs<float> lost;
    Floats{residual, in.count}.load(first, lost);
    bound_residual(on, rule, block, x, lost);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) Add::take(x[i / kPack][i % kPack], lost[i / kPack][i % kPack]);
  }
  PYCOLL_DEVICE bool feeds() const { return residual; }
  PYCOLL_DEVICE void lose(uint64_t first, const Packs<float>& lost) const {
    Packs<float> x;
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) x[i / kPack][i % kPack] = lost[i / kPack][i % kPack] * weight;
    Floats{residual, in.count}.update(first, x);
  }

  // Returns the residual's factor for load_column(), in a group of spans that one warp has to itself.
  template <class C>
  PYCOLL_DEVICE float share_of(C& on, uint64_t begin, uint32_t spans) const {
    if (!residual || !(rule.bound > 0)) return 1;
    float excess = 0;
    for (uint32_t span = 0; span < spans; ++span) {
      const uint64_t first = begin + span * kSpan + lane(on) * kPack;
      Packs<float> x, lost;
      in.load(first, x), Floats{residual, in.count}.load(first, lost);
      excess += excess_of_span(on, rule.limit(), x, lost);
    }
    return share_for(rule, excess);
  }
  PYCOLL_DEVICE void load_column(uint64_t i, float share, float (&x)[kColumn]) const {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r) x[r] = i + r * kWarp < in.count ? in[i + r * kWarp] : 0;
    if (!residual) return;
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r)
      x[r] += i + r * kWarp < in.count ? kept_of(residual[i + r * kWarp], share) : 0;
  }
  PYCOLL_DEVICE void lose(uint64_t i, float lost) const {
    if (i < in.count && (as<uint32_t>(lost) || as<uint32_t>(residual[i]))) residual[i] = lost * weight;
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

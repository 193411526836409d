// Casts to f32, f16 or bf16 on a device, with the contract of halve() in quantize.h.
#pragma once
#include <type_traits>

#include "kernels/device/checksum_body.h"
#include "kernels/device/half.h"
#include "kernels/device/share.h"
#include "kernels/device/sinks.h"
#include "kernels/device/sources.h"
#include "kernels/values.h"

namespace pycoll::kernels::device {
namespace {

template <ValueFormat format>
struct Written {
  using Stored = uint16_t;
  PYCOLL_DEVICE static Stored narrow(float x) {
    return format == ValueFormat::f16 ? narrow_half(x) : Stored(narrow_bf16(x));
  }
  PYCOLL_DEVICE static float widen(Stored half) {
    return canonical(format == ValueFormat::f16 ? widen_half(half) : widen_bf16<float>(half));
  }
};
template <>
struct Written<ValueFormat::f32> {
  using Stored = float;
  PYCOLL_DEVICE static Stored narrow(float x) { return x; }
  PYCOLL_DEVICE static float widen(Stored x) { return x; }
};

template <ValueFormat format>
using Numbers = Elements<typename Written<format>::Stored>;

// Returns the contribution of these packs to the array's checksum.
template <class T>
PYCOLL_DEVICE uint32_t mixed_packs(const Packs<T>& x, uint64_t first, uint64_t count) {
  constexpr uint32_t shared = sizeof(uint32_t) / sizeof(T);  // elements of a word
  const uint32_t left = within_reach(first, count);
  uint32_t sum = 0;
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; i += shared) {
    const T(&pack)[kPack] = x[i / kPack];
    const uint32_t at = i / kPack * kRow + i % kPack;
    uint32_t word = as<BitsOf<T>>(pack[i % kPack]);
    if (shared == 2) word |= uint32_t(as<BitsOf<T>>(pack[i % kPack + 1])) << 16;
    sum += mixed(word, first / shared + at / shared) & (at < left ? ~0u : 0);
  }
  return sum;
}

// Narrows one tile, and returns its contribution to the checksum. Errors that are not finite are not fed back.
template <ValueFormat format, class Source, class C>
PYCOLL_DEVICE uint32_t narrow_tile(C& on, const Source& from, const Numbers<format>& to, uint64_t tile) {
  const uint64_t first = first_element(on, tile);
  Packs<float> x;
  Packs<typename Written<format>::Stored> y;
  from.load_for(on, kSpan, first, x);
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i)
    y[i / kPack][i % kPack] = Written<format>::narrow(x[i / kPack][i % kPack]);
  to.store(first, y);
  const uint32_t sum = mixed_packs(y, first, to.count);
  if (!from.feeds()) return sum;
  PYCOLL_UNROLL
  for (uint32_t i = 0; i < kRows * kPack; ++i) {
    float& lost = x[i / kPack][i % kPack];
    const float written = Written<format>::widen(y[i / kPack][i % kPack]);
    lost = written - written == 0 ? lost - written : 0;
  }
  from.lose(first, x);
  return sum;
}

template <ValueFormat format, class Source>
struct Narrow {
  Source from;
  Numbers<format> to;
  HeaderSlot front{};

  PYCOLL_ANYWHERE uint64_t tiles() const { return (to.count + kTile - 1) / kTile; }
  uint64_t blocks() const { return blocks_for_tiles(tiles()); }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    uint32_t sum = 0;
    for (uint64_t tile = on.block(); tile < tiles(); tile += on.blocks())
      sum += narrow_tile<format>(on, from, to, tile);
    front.seal(on, sum);
  }
};

template <ValueFormat format, class Sink>
struct Widen {
  Numbers<format> from;
  Floats out;

  uint64_t blocks() const { return (from.count + kTile - 1) / kTile; }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t first = first_element(on, on.block());
    Sink sink(out, first);
    Packs<typename Written<format>::Stored> y;
    Packs<float> x;
    from.load(first, y);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i)
      x[i / kPack][i % kPack] = Written<format>::widen(y[i / kPack][i % kPack]);
    sink.take(out, first, x);
  }
};

// Calls body(constant) with `format`, which is f32, f16 or bf16, as a std::integral_constant.
template <class Body>
void with_cast(ValueFormat format, Body body) {
  switch (format) {
    case ValueFormat::f32: return body(std::integral_constant<ValueFormat, ValueFormat::f32>());
    case ValueFormat::f16: return body(std::integral_constant<ValueFormat, ValueFormat::f16>());
    default: return body(std::integral_constant<ValueFormat, ValueFormat::bf16>());
  }
}

}  // namespace
}  // namespace pycoll::kernels::device

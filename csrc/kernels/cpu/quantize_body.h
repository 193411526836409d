// The kernels of quantize.h over one instruction set, Isa. A block is read twice, the second time from L1: once for its
// scale, once for its codes and what they lose. A shorter last block is padded with zeros on the stack.
//
// In an anonymous namespace, and nothing from std is called; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/bound_body.h"
#include "kernels/cpu/checksum_body.h"
#include "kernels/cpu/dequantize_body.h"
#include "kernels/cpu/philox_body.h"
#include "kernels/cpu/quantize_table.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {
namespace {

inline constexpr size_t kLineFloats = 16, kPrefetched = 512;  // elements of a cache line, and ahead of the loads

enum class Cache { second = 2, first = 3 };  // These are the levels as __builtin_prefetch numbers them.

// The sources of a quantizer: Plain reads `in`; FeedbackSource reads in + residual, and stores the error in the
// residual.
struct Plain {
  const float* in;
  template <class F>
  F at(size_t i) const {
    return load_floats<F>(in + i);
  }
  template <class F>
  void lose(size_t, F) const {}
  template <Cache to = Cache::first>
  void prefetch(size_t i) const {
    __builtin_prefetch(in + i, 0, int(to));
  }
  Plain from(size_t i) const { return {in + i}; }
};

struct FeedbackSource {
  const float* in;
  float* residual;
  template <class F>
  F at(size_t i) const {
    return load_floats<F>(in + i) + load_floats<F>(residual + i);
  }
  template <class F>
  void lose(size_t i, F lost) const {
    store_floats(residual + i, lost);
  }
  template <Cache to = Cache::first>
  void prefetch(size_t i) const {
    __builtin_prefetch(in + i, 0, int(to)), __builtin_prefetch(residual + i, 0, int(to));
  }
  FeedbackSource from(size_t i) const { return {in + i, residual + i}; }
};

// A source of values on the stack, which are replaced by their quantization error.
struct InPlace {
  float* values;
  template <class F>
  F at(size_t i) const {
    return load_floats<F>(values + i);
  }
  template <class F>
  void lose(size_t i, F lost) const {
    store_floats(values + i, lost);
  }
  void prefetch(size_t) const {}
};

// Swaps lanes l and l ^ by, which mostly needs no slow shuffle across the halves of a register.
template <int by, class V, size_t... lane>
V exchange(V v, std::index_sequence<lane...>) {
  return __builtin_shufflevector(v, v, (lane ^ by)...);
}
// Reduces all lanes with `combine` in a butterfly, from the distance `by` down to 1.
template <int by, class V, class Combine>
LaneOf<V> fold(V v, Combine combine) {
  if constexpr (by == 0) {
    return v[0];
  } else {
    return fold<by / 2>(combine(v, exchange<by>(v, std::make_index_sequence<sizeof(V) / sizeof(v[0])>())), combine);
  }
}

template <class Isa, class Source>
uint32_t absmax_of(const Source& x, size_t count) {
  using Bits = Vector<int32_t, Isa::width>;
  const auto larger = [](Bits a, Bits b) { return a > b ? a : b; };
  Bits most{};
  for (size_t i = 0; i < count; i += kGroup) {
    for (size_t v = 0; v < kGroup; v += kLanes<Isa>)
      most = larger(most, as<Bits>(x.template at<Floats<Isa>>(i + v)) & 0x7fffffff);
  }
  return uint32_t(fold<int(kLanes<Isa>) / 2>(most, larger));
}

template <class Isa, class Source>
float sum_of_sizes(const Source& x, size_t count) {
  using F = Floats<Isa>;
  using U = BitsOf<F>;
  constexpr size_t vectors = kGroup / kLanes<Isa>;
  F sums[vectors] = {};
  for (size_t i = 0; i < count; i += kGroup) {
    for (size_t v = 0; v < vectors; ++v) {
      sums[v] += as<F>(U(as<U>(x.template at<F>(i + v * kLanes<Isa>)) & 0x7fffffffu));
    }
  }
  for (size_t width = vectors / 2; width > 0; width /= 2) {
    for (size_t v = 0; v < width; ++v) sums[v] += sums[v + width];
  }
  return fold<int(kLanes<Isa>) / 2>(sums[0], [](F a, F b) { return a + b; });
}

// Returns the scale of a block of `padded` elements, of which the first `count` are not padding.
template <class Isa, class Grid, class Source>
float scale_of(const Source& x, size_t padded, size_t count) {
  if constexpr (Grid::has_scale_of_mean) {
    const float sum = sum_of_sizes<Isa>(x, padded);
    return sum < __builtin_inff() ? sum / float(count) : quiet_nan<float>();
  } else {
    const uint32_t absmax = absmax_of<Isa>(x, padded);
    if (absmax >= 0x7f800000) return quiet_nan<float>();
    if (absmax == 0) return 0;
    const float scale = as<float>(absmax < 0x7f7ffffe ? absmax : 0x7f7ffffe) / Grid::top;
    return scale > 0x1p-126f ? scale : 0x1p-126f;
  }
}

template <class Isa, class Grid, class Source, class Rounding>
[[gnu::always_inline]] inline void encode(Source x, size_t count, Rounding rounding, float scale, std::byte* codes) {
  using F = Floats<Isa>;
  const F scales = splat<F>(scale), inverses = splat<F>(Grid::has_scale_of_mean ? 1 : 1 / scale);
  const size_t ahead = 2 * count + 2 * kPrefetched;  // The next block's scale and bound have been found already.
  for (size_t i = 0; i < count; i += kGroup) {
    x.prefetch(ahead + i), x.prefetch(ahead + i + kLineFloats);
    Codes<Isa> group;
#pragma GCC unroll 8
    for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) {
      const size_t at = i + v * kLanes<Isa>;
      const F value = x.template at<F>(at);
      group[v] = Grid::code(F(value * inverses), rounding, at);
      x.lose(at, F(value - Grid::template value<F>(group[v]) * scales));
    }
    Grid::template put<Isa>(codes + i * Grid::bits / 8, group);
  }
}

template <class Isa, class Grid, class Source, class Rounding>
[[gnu::always_inline]] inline void encode_block(const Source& x, size_t padded, Rounding rounding, float scale,
                                                std::byte* codes) {
  using F = Floats<Isa>;
  if (scale != scale || (scale == 0 && !Grid::has_scale_of_mean)) {
    memset(codes, 0, padded * Grid::bits / 8);
    for (size_t i = 0; i < padded; i += kLanes<Isa>) x.lose(i, scale == 0 ? x.template at<F>(i) : F{});
    return;
  }
  encode<Isa, Grid>(x, padded, rounding, scale, codes);
}

// Encodes whole blocks. Each scale is computed one block ahead, so that nothing waits for its divisions, which take
// half as long as encoding a block. rounding_of(x, count) gives the rounding of each block in turn.
template <class Isa, class Grid, class Source>
void encode_whole(const Quantization& job, Source x, size_t blocks, Bound<Isa>& bound, auto rounding_of) {
  const size_t block = job.quantizer.block;
  bound.reach(block);
  float scale = blocks ? scale_of<Isa, Grid>(x, block, block) : 0;
  for (size_t b = 0; b < blocks; ++b, x = x.from(block)) {
    bound.reach((b + 2) * block);
    const float next = b + 1 < blocks ? scale_of<Isa, Grid>(x.from(block), block, block) : 0;
    encode_block<Isa, Grid>(x, block, rounding_of(x, block), scale, job.codes + b * block * Grid::bits / 8);
    store(job.scales + b * 4, scale);
    scale = next;
  }
}

// Encodes the shorter block that follows `blocks` whole ones, padded with zeros.
template <class Isa, class Grid>
void encode_padded(const Quantization& job, size_t blocks, auto rounding_of) {
  const size_t first = blocks * job.quantizer.block, count = job.count - first;
  const size_t padded = (count + kGroup - 1) / kGroup * kGroup;
  float in[kMostBlock] = {}, residual[kMostBlock] = {};
  std::byte codes[kMostBlock];
  const auto encode_from = [&](auto x) {
    const float scale = scale_of<Isa, Grid>(x, padded, count);
    encode_block<Isa, Grid>(x, padded, rounding_of(x, padded), scale, codes);
    store(job.scales + blocks * 4, scale);
  };
  memcpy(in, job.in + first, count * 4);
  if (job.residual) {
    memcpy(residual, job.residual + first, count * 4);
    encode_from(FeedbackSource{in, residual});
    memcpy(job.residual + first, residual, count * 4);
  } else {
    encode_from(Plain{in});
  }
  memcpy(job.codes + first * Grid::bits / 8, codes, (count * Grid::bits + 7) / 8);
}

template <class Isa, class Grid>
void encode_blocks(const Quantization& job, auto rounding_of) {
  const size_t blocks = job.count / job.quantizer.block;
  Bound<Isa> bound(job.rule, job.in, job.residual, job.count, job.quantizer.block);
  if (job.residual) {
    encode_whole<Isa, Grid>(job, FeedbackSource{job.in, job.residual}, blocks, bound, rounding_of);
  } else {
    encode_whole<Isa, Grid>(job, Plain{job.in}, blocks, bound, rounding_of);
  }
  if (job.count % job.quantizer.block) encode_padded<Isa, Grid>(job, blocks, rounding_of);
}

template <class Isa, class Grid>
void quantize(const Quantization& job) {
  if constexpr (Grid::rounds) {
    if (job.quantizer.stochastic) {
      PhiloxWords<Isa> words(job.quantizer);
      return encode_blocks<Isa, Grid>(job, [&words](auto x, size_t count) {
        // Memory would be idle while words are generated, so the blocks after the next one are prefetched meanwhile.
        return Stochastic<Isa>{words.take(count, [=](size_t first) __attribute__((always_inline)) {
          for (size_t i = 0; i < PhiloxWords<Isa>::kBatch; i += kLineFloats)
            x.prefetch(2 * count + kPrefetched + first + i);
        })};
      });
    }
  }
  encode_blocks<Isa, Grid>(job, [](auto, size_t) { return Nearest{}; });
}

// Narrows elements to E, which is Float16 or BFloat16 of reduce_body.h. F is a vector, or float for the tail.
template <class E, class F, class Source>
void halve_at(const Source& x, size_t i, std::byte* halves) {
  const F value = x.template at<F>(i);
  E::write(halves + 2 * i, value);
  const F written = E::template read<F>(halves + 2 * i);
  x.lose(i, F(written - written == F{} ? value - written : F{}));
}
template <class Isa, class E, class Source>
void halve_all(const Source& x, size_t count, std::byte* halves) {
  size_t i = 0;
  for (; i + kLanes<Isa> <= count; i += kLanes<Isa>) {
    if (i % kLineFloats == 0) x.prefetch(2 * kPrefetched + i);
    halve_at<E, Floats<Isa>>(x, i, halves);
  }
  for (; i < count; ++i) {
    opaque(i);
    halve_at<E, float>(x, i, halves);
  }
}
template <class Isa, class E>
void halve(const float* in, float* residual, size_t count, std::byte* halves, const FeedbackRule& rule) {
  if (!residual) return halve_all<Isa, E>(Plain{in}, count, halves);
  constexpr size_t group = FeedbackRule::kLeastGroup;
  Bound<Isa> bound(rule, in, residual, count, group);
  for (size_t i = 0; i < count; i += group) {
    bound.reach(i + group);
    halve_all<Isa, E>(FeedbackSource{in + i, residual + i}, count - i < group ? count - i : group, halves + 2 * i);
  }
}

template <class Isa, class E>
void halves_add(float* acc, const std::byte* halves, size_t count) {
  auto* const to = reinterpret_cast<std::byte*>(acc);
  combine<Sum, Direct<Isa, float>, Direct<Isa, float>, E>(to, to, halves, count);
}

template <class Isa, class Grid>
constexpr void fill_grid(QuantizeTable& table, kernels::Grid grid) {
  table.quantize[int(grid)] = quantize<Isa, Grid>;
  table.into[int(grid)] = dequantize<Isa, Grid, Into>;
  table.add[int(grid)] = dequantize<Isa, Grid, Add>;
}

template <class Isa, class E>
constexpr void fill_halves(QuantizeTable& table, Half half) {
  table.halve[int(half)] = halve<Isa, E>;
  table.halves_add[int(half)] = halves_add<Isa, E>;
}

template <class Isa>
constexpr QuantizeTable quantize_table_of() {
  QuantizeTable table{};
  fill_grid<Isa, Int8Grid>(table, kernels::Grid::int8);
  fill_grid<Isa, Int4Grid>(table, kernels::Grid::int4);
  fill_grid<Isa, Fp8Grid<E4M3>>(table, kernels::Grid::e4m3);
  fill_grid<Isa, Fp8Grid<E5M2>>(table, kernels::Grid::e5m2);
  fill_grid<Isa, BitGrid>(table, kernels::Grid::bit);
  fill_halves<Isa, Float16<Isa>>(table, Half::f16);
  fill_halves<Isa, BFloat16<Isa>>(table, Half::bf16);
  table.bound = bound_residual<Isa>;
  table.mixed_sum = mixed_sum<Isa>;
  return table;
}

}  // namespace
}  // namespace pycoll::kernels

// Decoding of quantize.h over one instruction set, Isa. In an anonymous namespace; reduce_body.h explains why.
#pragma once
#include "kernels/cpu/grid.h"
#include "kernels/cpu/quantize_table.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {
namespace {

template <class F>
F load_floats(const float* from) {
  return load<F>(reinterpret_cast<const std::byte*>(from));
}
template <class F>
void store_floats(float* to, F v) {
  store(reinterpret_cast<std::byte*>(to), v);
}

// The sinks for decoded values: Into stores them, and Add accumulates them.
struct Into {
  template <class F>
  static void take(float* out, F value) {
    store_floats(out, canonical(value));
  }
};
struct Add {
  template <class F>
  static void take(float* acc, F value) {
    store_floats(acc, canonical(F(load_floats<F>(acc) + value)));
  }
};

template <class Isa, class Grid, class Sink>
void decode_group(float* out, const std::byte* codes, float scale) {
  Values<Isa> values;
  Grid::template get<Isa>(codes, values);
  for (size_t v = 0; v < kGroup / kLanes<Isa>; ++v) {
    Sink::take(out + v * kLanes<Isa>, Floats<Isa>(values[v] * scale));
  }
}

template <class Isa, class Grid, class Sink>
void decode_rest(float* out, const std::byte* codes, float scale, size_t count) {
  float group[kGroup] = {};
  std::byte bytes[kGroup] = {};
  memcpy(group, out, count * 4);
  memcpy(bytes, codes, (count * Grid::bits + 7) / 8);
  decode_group<Isa, Grid, Sink>(group, bytes, scale);
  memcpy(out, group, count * 4);
}

template <class Isa, class Grid, class Sink>
void dequantize(const Dequantization& job) {
  for (size_t begin = 0; begin < job.count; begin += job.block) {
    const size_t end = job.count - begin < job.block ? job.count : begin + job.block;
    const float scale = load<float>(job.scales + begin / job.block * 4);
    size_t i = begin;
    for (; i + kGroup <= end; i += kGroup) {
      decode_group<Isa, Grid, Sink>(job.out + i, job.codes + i * Grid::bits / 8, scale);
    }
    if (i < end) decode_rest<Isa, Grid, Sink>(job.out + i, job.codes + i * Grid::bits / 8, scale, end - i);
  }
}

}  // namespace
}  // namespace pycoll::kernels

// Random-k sampling on a device: one element of each stratum, as in codec/randomk.h.
#pragma once
#include "kernels/device/sparse_body.h"
#include "kernels/stratified.h"

namespace pycoll::kernels::device {
namespace {

// Calls body(j, index) for this thread's share of the sample's elements.
template <class C, class Body>
PYCOLL_DEVICE void share_sample(C& on, const StratifiedSample& sample, Body body) {
  share(on, (sample.k + 3) / 4, [&](uint64_t quad) {
    const PhiloxBlock words = sample.words(quad);
    PYCOLL_UNROLL
    for (uint32_t c = 0; c < 4; ++c)
      if (const uint64_t j = quad * 4 + c; j < sample.k)
        body(j, StratifiedSample::choice(sample.begin(j), sample.begin(j + 1), words.word[c]));
  });
}

// residual += in.
struct Accumulate {
  Array from;

  uint64_t blocks() const { return (from.in.count + kTile - 1) / kTile; }
  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t first = first_element(on, on.block());
    Packs<float> x;
    from.load(first, x);
    from.lose(first, x);
  }
};

// Draws the sample's entries, which leave the residual where there is one.
struct Draw {
  StratifiedSample sample;
  const float* in;
  float* residual;  // in + residual; may be null
  Entries out;
  uint32_t* entries;
  uint32_t* head;  // where the payload's seed and step go; null if it is dense

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share_sample(on, sample, [&](uint64_t j, uint64_t i) {
      out.index[j] = uint32_t(i);
      out.value[j] = residual ? residual[i] : in[i];
      if (residual) residual[i] = 0;
    });
    if (on.block() != 0 || on.thread() != 0) return;
    *entries = uint32_t(sample.k);
    if (!head) return;
    head[0] = uint32_t(sample.seed), head[1] = uint32_t(sample.seed >> 32);
    head[2] = uint32_t(sample.step), head[3] = uint32_t(sample.step >> 32);
  }
};

// Decodes a random-k payload, which holds seed, step and values.
template <class Sink>
struct DecodeRandomK {
  const std::byte* payload;
  uint64_t count, k;
  ValueFormat format;
  float* out;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const auto* const head = reinterpret_cast<const uint32_t*>(payload);
    const Coded values{const_cast<std::byte*>(payload) + StratifiedSample::kHeadBytes, k, format};
    const StratifiedSample sample{head[0] | uint64_t(head[1]) << 32, head[2] | uint64_t(head[3]) << 32, count, k};
    share_sample(on, sample, [&](uint64_t j, uint64_t i) { Sink::take(out[i], values[j]); });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

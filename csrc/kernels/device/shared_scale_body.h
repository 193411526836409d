// Quantization with given scales on a device: the contract of kernels/shared_scale.h.
#pragma once
#include "kernels/device/bound.h"
#include "kernels/device/codes.h"
#include "kernels/device/share.h"

namespace pycoll::kernels::device {
namespace {

// Adds the input to the bounded residual. A block takes a tile.
struct AddBounded {
  Floats residual, in;
  FeedbackRule rule;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t first = first_element(on, on.block());
    Packs<float> x, sum;
    in.load(first, x), residual.load(first, sum);
    bound_residual(on, rule, kTile, x, sum);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i)
      sum[i / kPack][i % kPack] = canonical(sum[i / kPack][i % kPack] + x[i / kPack][i % kPack]);
    residual.update(first, sum);
  }
};

// Finds the largest magnitude of each block of elements, with one warp per block.
struct LargestOfBlocks {
  float* scales;
  const float* x;
  uint64_t count, block;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t blocks = (count + block - 1) / block, stride = uint64_t(on.blocks()) * kWarps;
    for (uint64_t b = uint64_t(on.block()) * kWarps + warp(on); b < blocks; b += stride) {
      const uint64_t end = (b + 1) * block < count ? (b + 1) * block : count;
      uint32_t most = 0;
      for (uint64_t i = b * block + lane(on); i < end; i += kWarp) {
        const uint32_t size = as<uint32_t>(x[i]) & 0x7fffffffu;
        most = most > size ? most : size;
      }
      most = on.max(most);
      if (lane(on) == 0) scales[b] = most < kInfinity ? as<float>(most) : quiet_nan<float>();
    }
  }
};

template <class Code>
struct Snap {
  Code* codes;
  float* x;
  const float* scales;
  uint64_t count;
  uint32_t block;
  float largest;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    constexpr float rounder = 12582912.0f;  // Adding 1.5 * 2^23 rounds to an integer.
    share(on, count, [&](uint64_t i) {
      const float scale = scales[i / block];
      float code = 0;
      if (scale > 0) {
        const float rounded = (x[i] / scale + rounder) - rounder;
        code = rounded < -largest ? -largest : rounded > largest ? largest : rounded;
        x[i] = x[i] - code * scale;
      } else if (scale != 0) {
        x[i] = 0;
      }
      codes[i] = Code(code);
    });
  }
};

template <class Code>
struct Unsnap {
  float* out;
  const Code* codes;
  const float* scales;
  uint64_t count;
  uint32_t block;
  float divisor;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share(on, count, [&](uint64_t i) { out[i] = canonical(float(codes[i]) * scales[i / block] / divisor); });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

// Quantization to signs on a device: `bit` of quantize.h.
//
// Lane l of a warp has elements l, l + 32, ...: the order in which |x| is summed. Blocks above kSpan are read twice.
#pragma once
#include "kernels/device/payload.h"
#include "kernels/device/sources.h"

namespace pycoll::kernels::device {
namespace {

// Returns the number of elements per block of threads.
PYCOLL_ANYWHERE constexpr uint64_t bit_tile(uint32_t log_block) {
  return uint64_t(kWarps) * (1u << log_block > kSpan ? 1u << log_block : kSpan);
}

// Returns the mean of the magnitudes whose running sums the lanes hold.
template <class C>
PYCOLL_DEVICE float mean(C& on, float sum, uint64_t elements) {
  for (uint32_t width = kWarp / 2; width > 0; width /= 2) sum += on.shuffle(sum, (lane(on) + width) % kWarp);
  sum = on.shuffle(sum, 0);
  return size_of(sum) < kInfinity ? sum / float(elements) : quiet_nan<float>();
}

template <class Source, class C>
PYCOLL_DEVICE uint32_t quantize_bits(C& on, const Source& from, const Payload& to, uint64_t tile) {
  const uint32_t block = 1u << to.log_block, log_rows = to.log_block - 5, rows = 1u << log_rows;
  const uint32_t chunks = block > kSpan ? block / kSpan : 1;
  const uint64_t begin = (tile * kWarps + warp(on)) * chunks * kSpan;
  const float share = from.share_of(on, begin, chunks);
  float x[kColumn], sum = 0, scale = 0;  // lane r: the scale of row r
  for (uint32_t chunk = 0; chunk < chunks; ++chunk) {
    from.load_column(begin + chunk * kSpan + lane(on), share, x);
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r) {
      sum += as<float>(size_of(x[r]));
      const uint32_t upto = chunk * kColumn + r + 1;  // rows of this warp
      if ((upto & (rows - 1)) != 0) continue;
      const uint64_t at = begin + (upto - rows) * kWarp, left = at < to.count ? to.count - at : 0;
      const float of_block = mean(on, sum, left < block ? left : block);
      if (lane(on) >> log_rows == r >> log_rows) scale = of_block;
      sum = 0;
    }
  }
  uint32_t check = lane(on) < kColumn ? store_scale(to, begin + lane(on) * kWarp, scale) : 0;
  for (uint32_t chunk = 0; chunk < chunks; ++chunk) {
    const uint64_t at = begin + chunk * kSpan;
    if (chunks > 1) from.load_column(at + lane(on), share, x);
    uint32_t word = 0;  // lane r: the codes of row r
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r) {
      const float size = on.shuffle(scale, r);
      const bool finite = size == size, minus = as<uint32_t>(x[r]) >> 31;
      const uint32_t bits = on.ballot(minus && finite);
      if (lane(on) == r) word = bits;
      if (from.feeds()) from.lose(at + lane(on) + r * kWarp, finite ? x[r] - (minus ? -size : size) : 0);
    }
    const uint64_t row = at + lane(on) * kWarp;
    if (lane(on) >= kColumn || row >= to.count) continue;
    store_bits(to.codes() + row / 8, word, to.count - row);
    check += mixed(word, to.codes_word() + row / 32);
  }
  return check;
}

}  // namespace
}  // namespace pycoll::kernels::device

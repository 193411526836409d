// The sources from which payloads are encoded: dense arrays, and the entries of a sparse array.
//
// A source's load() gives this thread's packs from `first` on, with 0 beyond the end. feeds() says whether it wants the
// encoding error, and lose() stores that. Sources for sign coding also load columns: elements i, i + kWarp, ...
// Quantizers call load_for(), share_of() and load_column(), by which a source can bound its residual. The two sources
// here have no bound.
#pragma once
#include "kernels/device/payload.h"
#include "kernels/topk.h"

namespace pycoll::kernels::device {
namespace {

// The elements of a warp's span per lane, when neighbouring lanes hold neighbouring elements.
inline constexpr uint32_t kColumn = kSpan / kWarp;

// A source of a dense array plus its residual.
struct Array {
  Floats in, residual;  // residual.data may be null

  PYCOLL_DEVICE void load(uint64_t first, Packs<float>& x) const {
    in.load(first, x);
    if (!residual.data) return;
    Packs<float> lost;
    residual.load(first, lost);
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) {
      float& sum = x[i / kPack][i % kPack];
      sum = canonical(sum + lost[i / kPack][i % kPack]);
    }
  }
  template <class C>
  PYCOLL_DEVICE void load_for(C&, uint32_t, uint64_t first, Packs<float>& x) const {
    load(first, x);
  }
  PYCOLL_DEVICE bool feeds() const { return residual.data; }
  PYCOLL_DEVICE void lose(uint64_t first, const Packs<float>& lost) const { residual.update(first, lost); }

  template <class C>
  PYCOLL_DEVICE float share_of(C&, uint64_t, uint32_t) const {
    return 1;
  }
  PYCOLL_DEVICE void load_column(uint64_t i, float, float (&x)[kColumn]) const {
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r) x[r] = i + r * kWarp < in.count ? in.data[i + r * kWarp] : 0;
    if (!residual.data) return;
    PYCOLL_UNROLL
    for (uint32_t r = 0; r < kColumn; ++r) x[r] += i + r * kWarp < in.count ? residual.data[i + r * kWarp] : 0;
  }
  PYCOLL_DEVICE void lose(uint64_t i, float lost) const {
    if (i < in.count && (as<uint32_t>(lost) || as<uint32_t>(residual.data[i]))) residual.data[i] = lost;
  }
};

// A source of the values of entries. `residual` may be null, and is 0 at their indices.
struct Values {
  Entries from;
  uint64_t entries;
  float* residual;

  PYCOLL_DEVICE void load(uint64_t first, Packs<float>& x) const { Floats{from.value, entries}.load(first, x); }
  template <class C>
  PYCOLL_DEVICE void load_for(C&, uint32_t, uint64_t first, Packs<float>& x) const {
    load(first, x);
  }
  PYCOLL_DEVICE bool feeds() const { return residual; }
  PYCOLL_DEVICE void lose(uint64_t first, const Packs<float>& lost) const {
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) {
      const uint64_t at = first + i / kPack * kRow + i % kPack;
      const float left = lost[i / kPack][i % kPack];
      if (at < entries && as<uint32_t>(left) != 0) residual[from.index[at]] = left;
    }
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

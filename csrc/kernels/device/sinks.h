// The sinks that store decoded numbers or add them to the output. A sink is created before decoding, so that its load
// of the output overlaps that.
#pragma once
#include "kernels/device/pack.h"
#include "kernels/element.h"

namespace pycoll::kernels::device {
namespace {

struct Into {
  PYCOLL_DEVICE Into(const Floats&, uint64_t) {}
  PYCOLL_DEVICE void take(const Floats& out, uint64_t first, const Packs<float>& x) { out.store(first, x); }
  PYCOLL_DEVICE static void take(float& out, float x) { out = x; }
};

class Add {
 public:
  PYCOLL_DEVICE Add(const Floats& out, uint64_t first) { out.load(first, sum_); }
  PYCOLL_DEVICE void take(const Floats& out, uint64_t first, const Packs<float>& x) {
    PYCOLL_UNROLL
    for (uint32_t i = 0; i < kRows * kPack; ++i) take(sum_[i / kPack][i % kPack], x[i / kPack][i % kPack]);
    out.store(first, sum_);
  }
  PYCOLL_DEVICE static void take(float& out, float x) { out = canonical(out + x); }

 private:
  Packs<float> sum_;
};

}  // namespace
}  // namespace pycoll::kernels::device

// Entries of a sparse array, put into one and taken out of it, for collectives that add up entries alone.
#pragma once
#include "kernels/device/random_body.h"

namespace pycoll::kernels::device {
namespace {

PYCOLL_DEVICE bool is_finite(float x) {
  return (as<uint32_t>(x) & 0x7fffffffu) < kInfinity;
}

// found = 1 if some number is not finite; 0 before.
struct FindNonFinite {
  const float* x;
  uint64_t count;
  uint32_t* found;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    bool all = true;
    share(on, count, [&](uint64_t i) { all = all && is_finite(x[i]); });
    if (!all) *found = 1;
  }
};

// Nothing happens if there is a word `only_if`, and it is 0.
struct DropNonFinite {
  float* x;
  uint64_t count;
  const uint32_t* only_if;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    if (only_if && !*only_if) return;
    share(on, count, [&](uint64_t i) {
      if (!is_finite(x[i])) x[i] = 0;
    });
  }
};

// The sample's elements, of `residual` where there is one, and 0 there afterwards; NaN if `poisoned` is not 0.
struct TakeRandom {
  StratifiedSample sample;
  const float* in;
  float* residual;  // or null
  float* values;
  const uint32_t* poisoned;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const bool nothing = *poisoned;
    share_sample(on, sample, [&](uint64_t j, uint64_t i) {
      const float x = residual ? residual[i] : in[i];
      if (residual) residual[i] = 0;
      values[j] = nothing ? quiet_nan<float>() : x;
    });
  }
};

struct PutRandom {
  StratifiedSample sample;
  const float* values;
  float* out;  // 0 before

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share_sample(on, sample, [&](uint64_t j, uint64_t i) { out[i] = values[j]; });
  }
};

// No index comes twice.
struct PutEntries {
  Entries from;
  uint64_t entries;
  float* out;  // 0 before

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share(on, entries, [&](uint64_t i) { out[from.index[i]] = from.value[i]; });
  }
};

struct AddEntries {
  Entries from;
  uint64_t entries;
  float* out;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    share(on, entries, [&](uint64_t i) { out[from.index[i]] += from.value[i]; });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

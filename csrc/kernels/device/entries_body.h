// Scatters and gathers the entries of a sparse array, for collectives that sum only entries.
#pragma once
#include "kernels/device/random_body.h"

namespace pycoll::kernels::device {
namespace {

PYCOLL_DEVICE bool is_finite(float x) {
  return (as<uint32_t>(x) & 0x7fffffffu) < kInfinity;
}

// Sets `found`, which is 0 before, to 1 if some number is not finite.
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

// Replaces NaNs and infinities by 0, unless `only_if` points to a word that is 0.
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

// Gathers the sample's elements, from `residual` if there is one, clearing them there. All are NaN if `poisoned` is
// set.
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

// Scatters entries, whose indices are distinct.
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

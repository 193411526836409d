// Entries of sparse arrays on a CUDA device, enqueued on a stream: what codec/entries.h and codec/randomk.h want of
// arrays. Pointers are memory of the current device.
#pragma once
#include "kernels/device/runtime_cuda.h"
#include "kernels/topk.h"

namespace pycoll::kernels::cuda {

struct Floats {
  float* data;
  size_t count;
};

// x[index] = value, and 0 elsewhere; x[index] += value. No index comes twice.
void put_entries(Floats x, Entries from, size_t entries, Stream stream);
void add_entries(Floats x, Entries from, size_t entries, Stream stream);
// NaN and infinities become 0.
void drop_non_finite(Floats x, Stream stream);

// Chosen by seed and step, one of each of values.count strata. Where there is a residual (`in` has been added to it)
// they are taken from there, and 0 is left. If `in` has a NaN or an infinity anywhere, all values are NaN, and the
// residual gets rid of its own.
struct RandomEntries {
  uint64_t seed, step;
  Floats values;
};
void take_random(const RandomEntries& to, const float* in, size_t count, float* residual, Stream stream);
void put_random(const RandomEntries& from, Floats out, Stream stream);

}  // namespace pycoll::kernels::cuda

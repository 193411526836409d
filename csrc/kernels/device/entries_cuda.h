// Entries of sparse arrays on a CUDA device, enqueued on a stream: the operations that codec/entries.h and
// codec/randomk.h need. Pointers are memory of the current device.
#pragma once
#include "kernels/device/runtime_cuda.h"
#include "kernels/topk.h"

namespace pycoll::kernels::cuda {

struct Floats {
  float* data;
  size_t count;
};

// put_entries() sets x[index] = value and 0 elsewhere; add_entries() adds the values. Indices are distinct.
void put_entries(Floats x, Entries from, size_t entries, Stream stream);
void add_entries(Floats x, Entries from, size_t entries, Stream stream);
// Replaces NaNs and infinities by 0.
void drop_non_finite(Floats x, Stream stream);

// A random sample by seed and step, with one element from each of values.count strata. Where there is a residual, to
// which `in` has been added, they are taken from it and leave 0. If `in` has a NaN or an infinity, all values are NaN,
// and the residual's own are cleared.
struct RandomEntries {
  uint64_t seed, step;
  Floats values;
};
void take_random(const RandomEntries& to, const float* in, size_t count, float* residual, Stream stream);
void put_random(const RandomEntries& from, Floats out, Stream stream);

}  // namespace pycoll::kernels::cuda

// Exact top-k on a CUDA device, step after step of one array: the contract of select_topk in topk.h, to the bit.
//
// Pointers are memory of the current device. Calls return once they are enqueued on the stream; none waits for the
// device, the fix-up pass included: whether it is needed is decided there. Counts are below 2^31. They raise
// DeviceError and InvalidArgument.
#pragma once
#include "kernels/device/runtime_cuda.h"
#include "kernels/topk.h"

namespace pycoll::kernels::cuda {

// The size of the state that a selection leaves for the next of the same array. It is zero before the first, and never
// changes the result.
inline constexpr size_t kTopkKeptBytes = 8;

// The input of a selection of exactly min(k, count) entries from in, or from in + residual where there is one. The
// residual becomes in + residual, and 0 for what was selected.
struct Selection {
  const float* in;
  float* residual;  // or null
  size_t count, k;
};
void select_topk(const Selection& what, std::byte* kept, Entries out, Stream stream);

// The outputs of select_entries(), which selects exactly or nearly k (select_near). Its `scratch` has
// topk_scratch_bytes(), and is aligned to 16.
struct Results {
  std::byte* kept;  // must be null unless the selection is exact
  Entries out;
  uint32_t* entries;  // receives their number, unless it is null
};
size_t topk_scratch_bytes(size_t count, size_t k);
void select_entries(const Selection& what, Choice choice, const Results& to, std::byte* scratch, Stream stream);

}  // namespace pycoll::kernels::cuda

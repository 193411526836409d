// The sequence and its bodies are device/select.h's, which the tests run on the CPU. Compiled with -fmad=false.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include <cuda_runtime_api.h>

#include <algorithm>

#include "core/error.h"
#include "kernels/device/cuda_context.h"
#include "kernels/device/select.h"
#include "kernels/device/topk_cuda.h"

namespace pycoll::kernels::cuda {

size_t topk_scratch_bytes(size_t count, size_t k) {
  PYCOLL_CHECK(count < size_t(1) << 31, "cuda: top-k of ", count, " elements, wanted fewer than 2^31");
  return device::TopkLayout(count, std::min(k, count)).bytes;
}

void select_entries(const Selection& what, Choice choice, const Results& to, std::byte* scratch, Stream stream) {
  static_assert(kTopkKeptBytes == sizeof(device::TopkKept));
  device::Machine machine(stream);
  device::select(machine,
                 {.in = {const_cast<float*>(what.in), what.count},
                  .residual = what.residual,
                  .k = std::min(what.k, what.count),
                  .kept = reinterpret_cast<device::TopkKept*>(to.kept),
                  .out = to.out,
                  .entries = to.entries,
                  .choice = choice},
                 scratch);
}

void select_topk(const Selection& what, std::byte* kept, Entries out, Stream stream) {
  const Temporary scratch(topk_scratch_bytes(what.count, what.k), stream);
  select_entries(what, Choice::exact, {kept, out, nullptr}, scratch.data(), stream);
}

}  // namespace pycoll::kernels::cuda

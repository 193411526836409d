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

namespace {

// Where a selection's results go; `kept` and `entries` may be null.
struct Results {
  device::TopkKept* kept;
  Entries out;
  uint32_t* entries;
};

void select(const Selection& what, Choice choice, const Results& to, Stream stream) {
  PYCOLL_CHECK(what.count < size_t(1) << 31, "cuda: top-k of ", what.count, " elements, wanted fewer than 2^31");
  const size_t k = std::min(what.k, what.count);
  const Temporary scratch(device::TopkLayout(what.count, k).bytes, stream);
  device::Machine machine(stream);
  device::select(machine,
                 {.in = {const_cast<float*>(what.in), what.count},
                  .residual = what.residual,
                  .k = k,
                  .kept = to.kept,
                  .out = to.out,
                  .entries = to.entries,
                  .choice = choice},
                 scratch.data());
}

}  // namespace

void select_topk(const Selection& what, std::byte* kept, Entries out, Stream stream) {
  static_assert(kTopkKeptBytes == sizeof(device::TopkKept));
  select(what, Choice::exact, {reinterpret_cast<device::TopkKept*>(kept), out, nullptr}, stream);
}

void select_entries(const Selection& what, Choice choice, Entries out, uint32_t* entries, Stream stream) {
  select(what, choice, {nullptr, out, entries}, stream);
}

}  // namespace pycoll::kernels::cuda

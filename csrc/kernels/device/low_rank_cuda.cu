// Compiled with -fmad=false.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/low_rank_cuda.h"

#include <cuda_runtime_api.h>

#include <algorithm>

#include "kernels/device/cuda_context.h"
#include "kernels/low_rank/steps.h"

namespace pycoll::kernels::low_rank {
namespace {

// The team of kernels/low_rank/common.h on a block.
template <class C>
struct OneBlock {
  C& on;

  PYCOLL_DEVICE void sync() { on.sync(); }

  template <class Body>
  PYCOLL_DEVICE void each(size_t count, const Body& body) {
    for (size_t i = on.thread(); i < count; i += device::kThreads) body(i);
  }

  template <class Op, class Value>
  PYCOLL_DEVICE typename Op::Type reduce(size_t count, Op, const Value& value) {
    using T = typename Op::Type;
    T total = 0;
    for (size_t i = on.thread(); i < count; i += device::kThreads) total = Op::combine(total, value(i));
    total = over_warp<Op>(total);
    device::WarpTotals& totals = on.template shared<device::WarpTotals>();
    if (device::lane(on) == 0) totals.of[device::warp(on)] = as<uint32_t>(total);
    on.sync();
    total = 0;
    for (uint32_t warp = 0; warp < device::kWarps; ++warp) total = Op::combine(total, as<T>(totals.of[warp]));
    on.sync();
    return total;
  }

  template <class Op, class Value, class Done>
  PYCOLL_DEVICE void reduce_rows(size_t rows, size_t count, Op, const Value& value, const Done& done) {
    for (size_t row = device::warp(on); row < rows; row += device::kWarps) {
      typename Op::Type total = 0;
      for (size_t i = device::lane(on); i < count; i += device::kWarp) total = Op::combine(total, value(row, i));
      total = over_warp<Op>(total);
      if (device::lane(on) == 0) done(row, total);
    }
  }

  template <class First, class Next, class Done>
  PYCOLL_DEVICE void fold(size_t count, size_t terms, const First& first, const Next& next, const Done& done) {
    for (size_t j = on.thread(); j < count; j += device::kThreads) {
      auto total = first(j);
      for (size_t k = 0; k < terms; ++k) total = next(total, k, j);
      done(j, total);
    }
  }

 private:
  template <class Op>
  PYCOLL_DEVICE typename Op::Type over_warp(typename Op::Type total) {
    for (uint32_t distance = 1; distance < device::kWarp; distance *= 2)
      total = Op::combine(total, as<typename Op::Type>(on.shuffle(as<uint32_t>(total), device::lane(on) ^ distance)));
    return total;
  }
};

// The kernel of one step for several matrices, with one task per block.
template <Step step>
struct Launch {
  // Indexed parameters take registers. Left to itself, ptxas spills some to fit one more block.
  static constexpr uint32_t kResidentBlocks = 2;

  Bucket bucket;
  Matrix matrices[kMatricesOfLaunch];
  uint32_t ends[kMatricesOfLaunch];  // the cumulative number of tasks up to each matrix

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    uint32_t place = 0;
    while (on.block() >= ends[place]) ++place;
    OneBlock<C> team{on};
    const Bucket shared = bucket;
    const Matrix matrix = matrices[place];
    run_step<step>(team, shared, matrix, on.block() - (place ? ends[place - 1] : 0));
  }
};

}  // namespace
}  // namespace pycoll::kernels::low_rank

namespace pycoll::kernels::cuda {

void run_low_rank(low_rank::Step step, const low_rank::Bucket& bucket, std::span<const low_rank::Matrix> matrices,
                  Stream stream) {
  device::Machine machine(stream);
  low_rank::with_step(step, [&](auto constant) {
    for (size_t first = 0; first < matrices.size(); first += low_rank::kMatricesOfLaunch) {
      low_rank::Launch<decltype(constant)::value> launch{bucket, {}, {}};
      static_assert(sizeof(launch) <= 4096, "what CUDA 12.0 allows the parameters of a kernel");
      uint32_t tasks = 0;
      for (size_t i = 0; i < std::min(low_rank::kMatricesOfLaunch, matrices.size() - first); ++i) {
        launch.matrices[i] = matrices[first + i];
        launch.ends[i] = tasks += low_rank::tasks_of(step, bucket, matrices[first + i]);
      }
      machine.run(tasks, launch);
    }
  });
}

}  // namespace pycoll::kernels::cuda

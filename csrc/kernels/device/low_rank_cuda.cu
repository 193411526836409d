// Compiled with -fmad=false.
#include "kernels/device/low_rank_cuda.h"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <vector>

#include "kernels/device/cuda_context.h"
#include "kernels/device/low_rank_team.h"
#include "kernels/device/product_body.h"
#include "kernels/low_rank/steps.h"

namespace pycoll::kernels::low_rank {
namespace {

// One kernel for several bodies, such as those of a bucket's matrices, with a block for each of their tasks.
template <class Body>
struct Group {
  static constexpr uint32_t kResidentBlocks = Body::kResidentBlocks;
  static constexpr size_t kMost = 4096 / (sizeof(Body) + 4);  // CUDA 12.0 allows 4 KiB of parameters.

  Body bodies[kMost];
  uint32_t ends[kMost];  // the cumulative number of tasks up to each body

  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on) const {
    uint32_t place = 0;
    while (on.block() >= ends[place]) ++place;
    bodies[place](on, on.block() - (place ? ends[place - 1] : 0));
  }
};

// Launches the bodies body_of(0) to body_of(count - 1).
template <class BodyOf>
void launch_groups(size_t count, const BodyOf& body_of, cuda::Stream stream) {
  using Bodies = Group<decltype(body_of(0))>;
  for (size_t first = 0; first < count; first += Bodies::kMost) {
    Bodies group{};
    uint32_t tasks = 0;
    for (size_t i = 0; i < std::min(Bodies::kMost, count - first); ++i) {
      group.bodies[i] = body_of(first + i);
      group.ends[i] = tasks += group.bodies[i].tasks();
    }
    device::Machine(stream).run(tasks, group);
  }
}

template <Step step>
struct StepOfMatrix {
  // Indexed parameters take registers. Left to itself, ptxas spills some to fit one more block.
  static constexpr uint32_t kResidentBlocks = 2;
  Bucket bucket;
  Matrix matrix;

  uint32_t tasks() const { return tasks_of(step, bucket, matrix); }
  template <class C>
  PYCOLL_DEVICE PYCOLL_IN_PLACE void operator()(C& on, uint32_t task) const {
    OneBlock<C> team{on};
    run_step<step>(team, Bucket(bucket), Matrix(matrix), task);
  }
};

// Splits a product until it has enough blocks for any GPU, but no part is so short that adding the parts would count.
device::product::Job split(const Product& product) {
  constexpr uint32_t kEnoughBlocks = 512, kLeastTerms = 512;
  device::product::Job job{product, nullptr, 0};
  const uint32_t parts = std::max(std::min(kEnoughBlocks / job.tiles(), product.inner / kLeastTerms), 1u);
  job.depth = uint32_t(round_up((product.inner + parts - 1) / parts, device::product::kDepth));
  return job;
}

}  // namespace
}  // namespace pycoll::kernels::low_rank

namespace pycoll::kernels::cuda {

void run_low_rank(low_rank::Step step, const low_rank::Bucket& bucket, std::span<const low_rank::Matrix> matrices,
                  Stream stream) {
  low_rank::with_step(step, [&](auto constant) {
    using Body = low_rank::StepOfMatrix<decltype(constant)::value>;
    low_rank::launch_groups(matrices.size(), [&](size_t i) { return Body{bucket, matrices[i]}; }, stream);
  });
}

void multiply(std::span<const Product> products, Stream stream) {
  using device::product::AddParts, device::product::Job, device::product::MultiplyTile;
  const auto floats_of = [](const Job& job) { return job.part_count() > 1 ? job.part_count() * job.count() : 0; };
  std::vector<Job> jobs;
  size_t floats = 0;
  for (const Product& product : products) floats += floats_of(jobs.emplace_back(low_rank::split(product)));
  const Temporary memory(floats * sizeof(float), stream);
  auto* next = reinterpret_cast<float*>(memory.data());
  for (Job& job : jobs)
    if (floats_of(job)) job.parts = next, next += floats_of(job);
  low_rank::launch_groups(jobs.size(), [&](size_t i) { return MultiplyTile{jobs[i]}; }, stream);
  low_rank::launch_groups(jobs.size(), [&](size_t i) { return AddParts{jobs[i]}; }, stream);
}

}  // namespace pycoll::kernels::cuda

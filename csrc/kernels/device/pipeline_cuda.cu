// The body is device/pipeline_body.h's, which the tests run on the CPU.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/pipeline_cuda.h"

#include <cuda_runtime_api.h>

#include "kernels/device/cuda_context.h"
#include "kernels/device/pipeline_body.h"
#include "kernels/reduce_kinds.h"

namespace pycoll::kernels::cuda {

void run_pipeline(const DevicePipeline& pipeline, Stream stream) {
  device::Pipeline body{pipeline};
  DeviceRouting& routing = body.plan.routing;
  const Kernel kernel = kernel_of(routing.op, routing.dtype);
  routing.op = kernel.op, routing.dtype = kernel.dtype;
  // Bits are combined alike in words of any width, and the kernel reduces whole tiles.
  const bool bitwise = kernel.op == ReduceOp::band || kernel.op == ReduceOp::bor || kernel.op == ReduceOp::bxor;
  if (bitwise && kernel.dtype != DType::boolean) routing.dtype = DType::u32;
  const uint64_t tiles = (routing.longest + DevicePipeline::kTileBytes - 1) / DevicePipeline::kTileBytes;
  device::Machine(stream).run(pipeline.meeting.grid_for(tiles), body);
}

}  // namespace pycoll::kernels::cuda

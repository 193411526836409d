// Bodies are device/shared_scale_body.h's, which the tests run on the CPU. Compiled with -fmad=false.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/shared_scale_cuda.h"

#include <cuda_runtime_api.h>

#include "kernels/device/cuda_context.h"
#include "kernels/device/shared_scale_body.h"

namespace pycoll::kernels::cuda {
namespace {

using device::Machine;

template <class T, class Byte>
T* at(const BasicBuffer<Byte>& x) {
  return reinterpret_cast<T*>(x.data);
}

template <class Body>
void run(uint64_t elements, const Body& body, Stream stream) {
  Machine machine(stream);
  machine.run(device::blocks_for(machine, elements), body);
}

template <class Code>
void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) {
  run(x.count,
      device::Snap<Code>{at<Code>(codes), at<float>(x), at<const float>(scales), x.count, block, float(largest)},
      stream);
}

template <class Code>
void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor, Stream stream) {
  run(out.count,
      device::Unsnap<Code>{at<float>(out), at<const Code>(codes), at<const float>(scales), out.count, block,
                           float(divisor)},
      stream);
}

}  // namespace

void add_bounded(Buffer residual, ConstBuffer in, const FeedbackRule& rule, Stream stream) {
  const device::AddBounded body{
      {at<float>(residual), in.count}, {const_cast<float*>(at<const float>(in)), in.count}, rule};
  Machine(stream).run((in.count + device::kTile - 1) / device::kTile, body);
}

void absmax_into(Buffer scales, ConstBuffer x, uint32_t block, Stream stream) {
  run(scales.count * device::kWarp, device::LargestOfBlocks{at<float>(scales), at<const float>(x), x.count, block},
      stream);
}

void snap(Buffer codes, Buffer x, ConstBuffer scales, uint32_t block, int largest, Stream stream) {
  codes.dtype == DType::i8 ? snap<int8_t>(codes, x, scales, block, largest, stream)
                           : snap<int16_t>(codes, x, scales, block, largest, stream);
}

void unsnap_into(Buffer out, ConstBuffer codes, ConstBuffer scales, uint32_t block, int divisor, Stream stream) {
  codes.dtype == DType::i8 ? unsnap_into<int8_t>(out, codes, scales, block, divisor, stream)
                           : unsnap_into<int16_t>(out, codes, scales, block, divisor, stream);
}

}  // namespace pycoll::kernels::cuda

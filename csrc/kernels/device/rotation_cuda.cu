// Compiled with -fmad=false.
//
// Not yet run on a GPU: compiled only. Its speed is unmeasured.
#include "kernels/device/rotation_cuda.h"

#include <cuda_runtime_api.h>

#include "kernels/device/cuda_context.h"
#include "kernels/device/share.h"

namespace pycoll::kernels::device {
namespace {

// One thread sums each element of the result, since the order of its terms is fixed.
struct AddProduct {
  MatrixProduct p;

  template <class C>
  PYCOLL_DEVICE void operator()(C& on) const {
    const uint64_t down = p.is_transposed ? 1 : p.inner, along = p.is_transposed ? p.rows : 1;
    share(on, p.rows * p.columns, [&](uint64_t i) {
      const float *const a = p.a + i / p.columns * down, *const b = p.b + i % p.columns;
      float sum = p.out[i];
      for (uint64_t k = 0; k < p.inner; ++k) sum += a[k * along] * b[k * p.columns];
      p.out[i] = sum;
    });
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

namespace pycoll::kernels::cuda {

void add_product(const MatrixProduct& product, Stream stream) {
  device::Machine machine(stream);
  machine.run(device::blocks_for(machine, product.rows * product.columns), device::AddProduct{product});
}

}  // namespace pycoll::kernels::cuda

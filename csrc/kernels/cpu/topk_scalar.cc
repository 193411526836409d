#include "kernels/cpu/isa_scalar.h"
#include "kernels/cpu/topk_body.h"

namespace pycoll::kernels {

const TopkTable* scalar_topk_table() {
  static constexpr TopkTable table = {collect<Scalar>};
  return &table;
}

}  // namespace pycoll::kernels

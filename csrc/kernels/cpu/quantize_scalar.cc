#include "kernels/cpu/isa_scalar.h"
#include "kernels/cpu/quantize_body.h"

namespace pycoll::kernels {

const QuantizeTable* scalar_quantize_table() {
  static constexpr QuantizeTable table = quantize_table_of<Scalar>();
  return &table;
}

}  // namespace pycoll::kernels

#include "kernels/cpu/delta_body.h"
#include "kernels/cpu/isa_scalar.h"

namespace pycoll::kernels {

const DeltaTable* scalar_delta_table() {
  static constexpr DeltaTable table = delta::table_of<Scalar>();
  return &table;
}

}  // namespace pycoll::kernels

#include "kernels/cpu/isa_scalar.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {

const Table* scalar_table() {
  static constexpr Table table = table_of<Scalar>("scalar");
  return &table;
}

}  // namespace pycoll::kernels

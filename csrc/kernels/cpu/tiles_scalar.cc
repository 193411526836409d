#include "kernels/cpu/isa_scalar.h"
#include "kernels/cpu/tiles_body.h"

namespace pycoll::kernels {

const TilesTable* scalar_tiles_table() {
  static constexpr TilesTable table = tiled::table_of<Scalar>();
  return &table;
}

}  // namespace pycoll::kernels

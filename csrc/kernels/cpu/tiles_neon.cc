#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/isa_neon.h"
#include "kernels/cpu/tiles_body.h"

namespace pycoll::kernels {

const TilesTable* neon_tiles_table() {
  static constexpr TilesTable table = tiled::table_of<Neon>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/tiles_table.h"

const pycoll::kernels::TilesTable* pycoll::kernels::neon_tiles_table() {
  return nullptr;
}

#endif

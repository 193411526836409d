#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/isa_avx2.h"
#include "kernels/cpu/tiles_body.h"

namespace pycoll::kernels {

const TilesTable* avx2_tiles_table() {
  static constexpr TilesTable table = tiled::table_of<Avx2>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/tiles_table.h"

const pycoll::kernels::TilesTable* pycoll::kernels::avx2_tiles_table() {
  return nullptr;
}

#endif

#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/tile_filter.h"
#include "kernels/cpu/tiles_body.h"

namespace pycoll::kernels {

const TilesEncoder* avx512_tiles_encoder() {
  static constexpr TilesEncoder encoder = {tiled::encode<Avx512, tiled::Filter>};
  return &encoder;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/tiles_table.h"

const pycoll::kernels::TilesEncoder* pycoll::kernels::avx512_tiles_encoder() {
  return nullptr;
}

#endif

#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/two_bits_body.h"

namespace pycoll::kernels {

const TilesEncoder* avx512_tiles_encoder() {
  static constexpr TilesEncoder encoder = {tiled::encode_dense<Avx512>};
  return &encoder;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/tiles_table.h"

const pycoll::kernels::TilesEncoder* pycoll::kernels::avx512_tiles_encoder() {
  return nullptr;
}

#endif

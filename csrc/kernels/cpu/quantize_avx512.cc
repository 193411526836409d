#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/quantize_body.h"

namespace pycoll::kernels {

const QuantizeTable* avx512_quantize_table() {
  static constexpr QuantizeTable table = quantize_table_of<Avx512>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/quantize_table.h"

const pycoll::kernels::QuantizeTable* pycoll::kernels::avx512_quantize_table() {
  return nullptr;
}

#endif

#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/isa_avx2.h"
#include "kernels/cpu/quantize_body.h"

namespace pycoll::kernels {

const QuantizeTable* avx2_quantize_table() {
  static constexpr QuantizeTable table = quantize_table_of<Avx2>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/quantize_table.h"

const pycoll::kernels::QuantizeTable* pycoll::kernels::avx2_quantize_table() {
  return nullptr;
}

#endif

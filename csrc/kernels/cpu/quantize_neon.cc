#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/isa_neon.h"
#include "kernels/cpu/quantize_body.h"

namespace pycoll::kernels {

const QuantizeTable* neon_quantize_table() {
  static constexpr QuantizeTable table = quantize_table_of<Neon>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/quantize_table.h"

const pycoll::kernels::QuantizeTable* pycoll::kernels::neon_quantize_table() {
  return nullptr;
}

#endif

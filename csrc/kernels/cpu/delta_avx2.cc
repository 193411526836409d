#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/delta_body.h"
#include "kernels/cpu/isa_avx2.h"

namespace pycoll::kernels {

const DeltaTable* avx2_delta_table() {
  static constexpr DeltaTable table = delta::table_of<Avx2>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/delta_table.h"

const pycoll::kernels::DeltaTable* pycoll::kernels::avx2_delta_table() {
  return nullptr;
}

#endif

#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/delta_body.h"
#include "kernels/cpu/isa_neon.h"

namespace pycoll::kernels {

const DeltaTable* neon_delta_table() {
  static constexpr DeltaTable table = delta::table_of<Neon>();
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/delta_table.h"

const pycoll::kernels::DeltaTable* pycoll::kernels::neon_delta_table() {
  return nullptr;
}

#endif

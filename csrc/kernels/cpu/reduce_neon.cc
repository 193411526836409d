#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/isa_neon.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {

const Table* neon_table() {
  static constexpr Table table = table_of<Neon>("neon");
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/reduce_table.h"

const pycoll::kernels::Table* pycoll::kernels::neon_table() {
  return nullptr;
}

#endif

#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/isa_neon.h"
#include "kernels/cpu/topk_body.h"

namespace pycoll::kernels {

const TopkTable* neon_topk_table() {
  static constexpr TopkTable table = {collect<Neon>};
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/topk_table.h"

const pycoll::kernels::TopkTable* pycoll::kernels::neon_topk_table() {
  return nullptr;
}

#endif

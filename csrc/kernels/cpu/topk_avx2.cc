#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/isa_avx2.h"
#include "kernels/cpu/topk_body.h"

namespace pycoll::kernels {

const TopkTable* avx2_topk_table() {
  static constexpr TopkTable table = {collect<Avx2>};
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/topk_table.h"

const pycoll::kernels::TopkTable* pycoll::kernels::avx2_topk_table() {
  return nullptr;
}

#endif

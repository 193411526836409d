#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/topk_body.h"

namespace pycoll::kernels {

const TopkTable* avx512_topk_table() {
  static constexpr TopkTable table = {collect<Avx512>};
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/topk_table.h"

const pycoll::kernels::TopkTable* pycoll::kernels::avx512_topk_table() {
  return nullptr;
}

#endif

#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {

const Table* avx512_table() {
  static constexpr Table table = table_of<Avx512>("avx512");
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/reduce_table.h"

const pycoll::kernels::Table* pycoll::kernels::avx512_table() {
  return nullptr;
}

#endif

#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/isa_avx2.h"
#include "kernels/cpu/reduce_body.h"

namespace pycoll::kernels {

const Table* avx2_table() {
  static constexpr Table table = table_of<Avx2>("avx2");
  return &table;
}

}  // namespace pycoll::kernels

#else
#include "kernels/cpu/reduce_table.h"

const pycoll::kernels::Table* pycoll::kernels::avx2_table() {
  return nullptr;
}

#endif

#if defined(__AVX512F__) && defined(__AVX512BW__) && defined(__AVX512VL__) && defined(__AVX512DQ__)
#include "kernels/cpu/isa_avx512.h"
#include "kernels/cpu/tables_body.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kAvx512Tables =
    Bodies<Avx512>::without_sparse_tiles_and_delta();
#else
#include "kernels/cpu/tables.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kAvx512Tables = {};
#endif

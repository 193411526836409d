#if defined(__AVX2__) && defined(__F16C__)
#include "kernels/cpu/isa_avx2.h"
#include "kernels/cpu/tables_body.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kAvx2Tables = Bodies<Avx2>::all();
#else
#include "kernels/cpu/tables.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kAvx2Tables = {};
#endif

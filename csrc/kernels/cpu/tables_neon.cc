#if defined(__AARCH64EL__) && defined(__ARM_NEON)
#include "kernels/cpu/isa_neon.h"
#include "kernels/cpu/tables_body.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kNeonTables = Bodies<Neon>::all();
#else
#include "kernels/cpu/tables.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kNeonTables = {};
#endif

#include "kernels/cpu/isa_scalar.h"
#include "kernels/cpu/tables_body.h"

constinit const pycoll::kernels::Tables pycoll::kernels::kScalarTables = Bodies<Scalar>::all();

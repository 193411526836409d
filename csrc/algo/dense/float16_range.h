// Whether partial sums can travel as float16. An average fits that format even where its sum does not.
#pragma once
#include "algo/registry.h"

namespace pycoll::algo {

// Checks that no partial sum can overflow float16. All ranks must call it, and get the same result. It waits for the
// input if that is on a device.
bool sums_fit_float16(const Operands& operands);

}  // namespace pycoll::algo

// What a kernel is given.
#pragma once
#include <memory>

#include "call.h"

namespace stand_in {

// The parameter as the device sees it. Its addresses of device memory, and of registered memory, become those that work
// on streams uses.
std::shared_ptr<uint64_t[]> parameter_of(const void* body, size_t bytes, const Call& call, int device);

}  // namespace stand_in

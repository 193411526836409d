// Shares device memory by file descriptor: the CUDA side of DeviceRuntime's allocate_file(), map_file() and
// unmap_file(). No CUDA types here.
#pragma once
#include "core/device_runtime.h"

namespace pycoll::virtual_memory {

DeviceRuntime::File allocate(size_t bytes);
std::byte* map(int descriptor, size_t bytes);
void unmap(std::byte* memory, size_t bytes) noexcept;

}  // namespace pycoll::virtual_memory

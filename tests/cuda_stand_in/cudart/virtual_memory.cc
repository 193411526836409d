#include "virtual_memory.h"

#include <cuda.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstring>
#include <filesystem>

#include "runtime.h"
#include "settings.h"

namespace stand_in {
namespace {

constexpr size_t kPiece = 2 << 20;

// A handle is the descriptor of a file of its own; 0 is none.
int file_of(CUmemGenericAllocationHandle handle) {
  return int(handle) - 1;
}

// The file's name ends with the number of the device that has the memory.
int owner_of(int file) {
  const std::string name = std::filesystem::read_symlink(text("/proc/self/fd/", file));
  return std::stoi(name.substr(name.rfind('.') + 1));
}

CUresult answer_driver(const char* name, bool fits, auto&& body) {
  if (const cudaError_t error = refusal_of(name)) return CUresult(error);
  if (settings().no_files) return CUDA_ERROR_NOT_SUPPORTED;
  if (!fits) return CUDA_ERROR_INVALID_VALUE;
  return body();
}

CUresult granularity(size_t* bytes, const CUmemAllocationProp* of, CUmemAllocationGranularity_flags) {
  return answer_driver("cuMemGetAllocationGranularity", of->type == CU_MEM_ALLOCATION_TYPE_PINNED, [&] {
    *bytes = kPiece;
    return CUDA_SUCCESS;
  });
}

CUresult create(CUmemGenericAllocationHandle* handle, size_t bytes, const CUmemAllocationProp* of,
                unsigned long long flags) {
  const bool fits = bytes && bytes % kPiece == 0 && !flags && of->location.type == CU_MEM_LOCATION_TYPE_DEVICE &&
                    of->requestedHandleTypes == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  return answer_driver("cuMemCreate", fits, [&] {
    const int file = memfd_create(text("cuda_stand_in_file.", of->location.id).c_str(), MFD_CLOEXEC);
    if (file < 0 || ftruncate(file, off_t(bytes))) return CUDA_ERROR_OUT_OF_MEMORY;
    *handle = CUmemGenericAllocationHandle(file) + 1;
    return CUDA_SUCCESS;
  });
}

CUresult release(CUmemGenericAllocationHandle handle) {
  return answer_driver("cuMemRelease", handle != 0, [&] {
    close(file_of(handle));
    return CUDA_SUCCESS;
  });
}

CUresult to_file(void* descriptor, CUmemGenericAllocationHandle handle, CUmemAllocationHandleType type,
                 unsigned long long) {
  return answer_driver("cuMemExportToShareableHandle", type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, [&] {
    *static_cast<int*>(descriptor) = dup(file_of(handle));
    return CUDA_SUCCESS;
  });
}

CUresult from_file(CUmemGenericAllocationHandle* handle, void* descriptor, CUmemAllocationHandleType type) {
  const int file = int(reinterpret_cast<uintptr_t>(descriptor));
  struct stat found;
  const bool fits = type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR && fstat(file, &found) == 0 && found.st_size;
  return answer_driver("cuMemImportFromShareableHandle", fits, [&] {
    *handle = CUmemGenericAllocationHandle(dup(file)) + 1;
    return CUDA_SUCCESS;
  });
}

CUresult reserve(CUdeviceptr* at, size_t bytes, size_t, CUdeviceptr, unsigned long long) {
  return answer_driver("cuMemAddressReserve", bytes && bytes % kPiece == 0, [&] {
    *at = runtime().memory.take_addresses(bytes).begin;
    return CUDA_SUCCESS;
  });
}

CUresult map(CUdeviceptr at, size_t bytes, size_t offset, CUmemGenericAllocationHandle handle, unsigned long long) {
  struct stat found;
  const bool fits = !offset && fstat(file_of(handle), &found) == 0 && size_t(found.st_size) == bytes;
  return answer_driver("cuMemMap", fits, [&] {
    const int owner = owner_of(file_of(handle));
    if (owner != current_device() && settings().no_peer) return CUDA_ERROR_PEER_ACCESS_UNSUPPORTED;
    map_peer_pages({uintptr_t(at), bytes}, file_of(handle), 0, owner);
    return CUDA_SUCCESS;
  });
}

// Only now work on streams may touch it.
CUresult allow(CUdeviceptr at, size_t bytes, const CUmemAccessDesc* access, size_t count) {
  const bool fits = count == 1 && access->flags == CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
  return answer_driver("cuMemSetAccess", fits, [&] {
    runtime().memory.add({.device = access->location.id,
                          .pages = {uintptr_t(at), bytes},
                          .made = Call("cuMemSetAccess"),
                          .imported = true,
                          .shared = true},
                         bytes);
    return CUDA_SUCCESS;
  });
}

CUresult unmap(CUdeviceptr at, size_t) {
  const auto allocation = runtime().memory.remove(reinterpret_cast<void*>(at));
  return answer_driver("cuMemUnmap", allocation.has_value(), [&] {
    runtime().memory.unmap_pages(allocation->pages);
    return CUDA_SUCCESS;
  });
}

CUresult free_addresses(CUdeviceptr, size_t) {
  return CUDA_SUCCESS;  // unmap() has given them back
}

}  // namespace

void* virtual_memory_function(const char* name) {
  const std::pair<const char*, void*> all[] = {
      {"cuMemGetAllocationGranularity", reinterpret_cast<void*>(granularity)},
      {"cuMemCreate", reinterpret_cast<void*>(create)},
      {"cuMemRelease", reinterpret_cast<void*>(release)},
      {"cuMemExportToShareableHandle", reinterpret_cast<void*>(to_file)},
      {"cuMemImportFromShareableHandle", reinterpret_cast<void*>(from_file)},
      {"cuMemAddressReserve", reinterpret_cast<void*>(reserve)},
      {"cuMemAddressFree", reinterpret_cast<void*>(free_addresses)},
      {"cuMemMap", reinterpret_cast<void*>(map)},
      {"cuMemUnmap", reinterpret_cast<void*>(unmap)},
      {"cuMemSetAccess", reinterpret_cast<void*>(allow)},
  };
  for (const auto& [known, function] : all)
    if (!std::strcmp(name, known)) return function;
  return nullptr;
}

}  // namespace stand_in

#include "device/virtual_memory.h"

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <unistd.h>

#include "core/error.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::virtual_memory {
namespace {

// Looks up a driver function. The driver is not linked, or pycoll could not be imported without one.
template <class Function>
void find(Function& function, const char* name) {
  function = reinterpret_cast<Function>(kernels::cuda::driver_function(name));
  PYCOLL_CHECK_AS(DeviceError, function, "cuda: the driver has no ", name);
}

struct Driver {
  decltype(&cuMemGetAllocationGranularity) granularity;
  decltype(&cuMemCreate) create;
  decltype(&cuMemRelease) release;
  decltype(&cuMemExportToShareableHandle) to_file;
  decltype(&cuMemImportFromShareableHandle) from_file;
  decltype(&cuMemAddressReserve) reserve;
  decltype(&cuMemAddressFree) free;
  decltype(&cuMemMap) map;
  decltype(&cuMemUnmap) unmap;
  decltype(&cuMemSetAccess) allow;

  Driver() {
    find(granularity, "cuMemGetAllocationGranularity");
    find(create, "cuMemCreate"), find(release, "cuMemRelease");
    find(to_file, "cuMemExportToShareableHandle"), find(from_file, "cuMemImportFromShareableHandle");
    find(reserve, "cuMemAddressReserve"), find(free, "cuMemAddressFree");
    find(map, "cuMemMap"), find(unmap, "cuMemUnmap"), find(allow, "cuMemSetAccess");
  }
};

const Driver& driver() {
  static const Driver all;
  return all;
}

void check(CUresult result, const char* call) {
  PYCOLL_CHECK_AS(DeviceError, result == CUDA_SUCCESS, "cuda: ", call, " failed: error ", int(result));
}

CUmemAllocationProp properties() {
  CUmemAllocationProp all{};
  all.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  all.requestedHandleTypes = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  all.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
  PYCOLL_CUDA(cudaGetDevice(&all.location.id));
  return all;
}

// The driver gives memory in pieces of some megabytes.
size_t rounded(size_t bytes) {
  const CUmemAllocationProp all = properties();
  size_t piece;
  check(driver().granularity(&piece, &all, CU_MEM_ALLOC_GRANULARITY_MINIMUM), "cuMemGetAllocationGranularity");
  return (bytes + piece - 1) / piece * piece;
}

// An owner of an allocation handle, which can be released as soon as the memory is mapped.
class Handle {
 public:
  explicit Handle(CUmemGenericAllocationHandle handle) : handle_(handle) {}
  ~Handle() { driver().release(handle_); }
  Handle(const Handle&) = delete;
  Handle& operator=(const Handle&) = delete;
  operator CUmemGenericAllocationHandle() const { return handle_; }

 private:
  const CUmemGenericAllocationHandle handle_;
};

// Maps the allocation for the current device, and returns its address.
std::byte* map(const Handle& handle, size_t bytes) {
  CUmemAccessDesc access{};
  access.location = properties().location;
  access.flags = CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
  CUdeviceptr at;
  check(driver().reserve(&at, bytes, 0, 0, 0), "cuMemAddressReserve");
  const CUresult mapped = driver().map(at, bytes, 0, handle, 0);
  const CUresult allowed = mapped == CUDA_SUCCESS ? driver().allow(at, bytes, &access, 1) : mapped;
  if (mapped == CUDA_SUCCESS && allowed != CUDA_SUCCESS) driver().unmap(at, bytes);
  if (allowed != CUDA_SUCCESS) driver().free(at, bytes);
  check(mapped, "cuMemMap"), check(allowed, "cuMemSetAccess");
  return reinterpret_cast<std::byte*>(at);
}

}  // namespace

DeviceRuntime::File allocate(size_t bytes) {
  const size_t whole = rounded(bytes);
  const CUmemAllocationProp all = properties();
  CUmemGenericAllocationHandle created;
  check(driver().create(&created, whole, &all, 0), "cuMemCreate");
  const Handle handle(created);
  int descriptor;
  check(driver().to_file(&descriptor, handle, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, 0),
        "cuMemExportToShareableHandle");
  try {
    return {map(handle, whole), descriptor};
  } catch (...) {
    close(descriptor);
    throw;
  }
}

std::byte* map(int descriptor, size_t bytes) {
  CUmemGenericAllocationHandle handle;
  check(driver().from_file(&handle, reinterpret_cast<void*>(uintptr_t(descriptor)),
                           CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR),
        "cuMemImportFromShareableHandle");
  return map(Handle(handle), rounded(bytes));
}

void unmap(std::byte* memory, size_t bytes) noexcept {
  const auto at = reinterpret_cast<CUdeviceptr>(memory);
  try {
    const size_t whole = rounded(bytes);
    driver().unmap(at, whole);
    driver().free(at, whole);
  } catch (const DeviceError&) {  // The memory is freed when the process ends.
  }
}

}  // namespace pycoll::virtual_memory

// Devices: how many there are, which is current, and what they are like.
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstring>

#include "runtime.h"
#include "settings.h"
#include "virtual_memory.h"

namespace stand_in {
namespace {

thread_local int current = 0;
thread_local bool bound = false;     // A context is current on this thread.
thread_local bool selected = false;  // The thread has called cudaSetDevice.
std::atomic<uint64_t> contexts{0};   // a bit for each device that has one

// What cuDevicePrimaryCtxGetState is in the driver.
int get_context_state(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = stand_in_has_context(device);
  return 0;
}

}  // namespace

int current_device() {
  return current;
}

void want_device(int device) {
  refuse_if(device < 0 || device >= settings().devices, cudaErrorInvalidDevice);
}

void open_context(int device) {
  // A context takes hundreds of megabytes on a device that may be another rank's.
  if (!selected && contexts && !stand_in_has_context(device))
    if (const Call call("a call"); is_by_pycoll(call))
      report(text("pycoll opens a context on device ", device, ", which the thread has not selected"), {call});
  contexts |= uint64_t(1) << device;
  bound = true;
}

}  // namespace stand_in

using namespace stand_in;

STAND_IN_API bool stand_in_has_context(int device) {
  return contexts >> device & 1;
}
// These two are the driver's. A context is its device's number plus 1.
STAND_IN_API int cuCtxGetCurrent(uintptr_t* context) {
  *context = bound ? uintptr_t(current) + 1 : 0;
  return 0;
}
STAND_IN_API int cuCtxSetCurrent(uintptr_t context) {
  bound = selected = context != 0;
  if (context) current = int(context - 1);
  return 0;
}
CUDA_API cudaGetDeviceCount(int* count) {
  *count = 0;
  return answer(__func__, [&] { *count = settings().devices; });
}
CUDA_API cudaGetDevice(int* device) {
  return answer(__func__, [&] { *device = current_device(); });
}
CUDA_API cudaSetDevice(int device) {
  return answer(__func__, [&] {
    want_device(device);
    selected = true;
    open_context(device);
    current = device;
  });
}
CUDA_API cudaGetDriverEntryPointByVersion(const char* symbol, void** function, unsigned, unsigned long long,
                                          cudaDriverEntryPointQueryResult*) {
  return answer(__func__, [&](const Call& call) {
    *function = virtual_memory_function(symbol);
    if (!std::strcmp(symbol, "cuDevicePrimaryCtxGetState")) *function = reinterpret_cast<void*>(get_context_state);
    if (!std::strcmp(symbol, "cuCtxGetCurrent")) *function = reinterpret_cast<void*>(cuCtxGetCurrent);
    if (!*function) report(text("the driver's ", symbol, " is not known to the stand-in"), {call});
  });
}
CUDA_API cudaDeviceSynchronize() {
  return answer(__func__, [&](const Call& call) { runtime().streams.wait_for_device(current_device(), call); });
}
CUDA_API cudaDriverGetVersion(int* version) {
  *version = driver_version();
  return cudaSuccess;
}
CUDA_API cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

CUDA_API cudaGetDeviceProperties(cudaDeviceProp* all, int device) {
  return answer(__func__, [&] {
    want_device(device);
    std::memset(all, 0, sizeof(*all));
    std::snprintf(all->name, sizeof(all->name), "stand-in");
    std::memcpy(all->uuid.bytes, "cuda-stand-in", 13);
    all->uuid.bytes[15] = char(device);
    all->totalGlobalMem = settings().memory;
    all->sharedMemPerBlock = 48 << 10, all->sharedMemPerBlockOptin = all->sharedMemPerMultiprocessor = 227 << 10;
    all->regsPerBlock = all->regsPerMultiprocessor = 65536;
    all->warpSize = 32, all->maxThreadsPerBlock = 1024, all->maxThreadsPerMultiProcessor = 2048;
    all->maxThreadsDim[0] = all->maxThreadsDim[1] = 1024, all->maxThreadsDim[2] = 64;
    all->maxGridSize[0] = 0x7fffffff, all->maxGridSize[1] = all->maxGridSize[2] = 65535;
    all->major = settings().capability / 10, all->minor = settings().capability % 10;
    all->multiProcessorCount = kProcessors;
    all->asyncEngineCount = 2, all->unifiedAddressing = all->canMapHostMemory = all->concurrentKernels = 1;
    all->streamPrioritiesSupported = all->memoryPoolsSupported = all->hostRegisterSupported = 1;
    all->canUseHostPointerForRegisteredMem = !settings().other_address;
    all->maxBlocksPerMultiProcessor = kBlocksPerProcessor;
    all->pciBusID = device + 1;
  });
}

CUDA_API cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  cudaDeviceProp all;
  if (const cudaError_t error = cudaGetDeviceProperties(&all, device)) return error;
  switch (int(attribute)) {
    case cudaDevAttrMaxThreadsPerBlock: *value = all.maxThreadsPerBlock; break;
    case cudaDevAttrMaxSharedMemoryPerBlock: *value = int(all.sharedMemPerBlock); break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = int(all.sharedMemPerBlockOptin); break;
    case cudaDevAttrWarpSize: *value = all.warpSize; break;
    case cudaDevAttrMultiProcessorCount: *value = all.multiProcessorCount; break;
    case cudaDevAttrMaxThreadsPerMultiProcessor: *value = all.maxThreadsPerMultiProcessor; break;
    case cudaDevAttrMaxBlocksPerMultiprocessor: *value = all.maxBlocksPerMultiProcessor; break;
    case cudaDevAttrComputeCapabilityMajor: *value = all.major; break;
    case cudaDevAttrComputeCapabilityMinor: *value = all.minor; break;
    case cudaDevAttrAsyncEngineCount: *value = all.asyncEngineCount; break;
    case cudaDevAttrPciBusId: *value = all.pciBusID; break;
    case 133: *value = settings().turns.empty(); break;  // cudaDevAttrMpsEnabled, since CUDA 12.3
    case cudaDevAttrPciDeviceId:
    case cudaDevAttrPciDomainId:
    case cudaDevAttrComputeMode:
    case cudaDevAttrIntegrated:
    case cudaDevAttrKernelExecTimeout:
    case cudaDevAttrPageableMemoryAccess:
    case cudaDevAttrHostNativeAtomicSupported:
    case cudaDevAttrCooperativeLaunch: *value = 0; break;
    case cudaDevAttrUnifiedAddressing:
    case cudaDevAttrCanMapHostMemory:
    case cudaDevAttrConcurrentKernels:
    case cudaDevAttrStreamPrioritiesSupported:
    case cudaDevAttrMemoryPoolsSupported:
    case cudaDevAttrHostRegisterSupported: *value = 1; break;
    case cudaDevAttrCanUseHostPointerForRegisteredMem: *value = all.canUseHostPointerForRegisteredMem; break;
    default:
      report(text("cudaDeviceGetAttribute: attribute ", attribute, " is not known to the stand-in"), {Call(__func__)});
  }
  return cudaSuccess;
}

CUDA_API cudaDeviceGetPCIBusId(char* to, int length, int device) {
  return answer(__func__, [&] {
    want_device(device);
    std::snprintf(to, size_t(length), "0000:%02x:00.0", device + 1);
  });
}
CUDA_API cudaDeviceGetByPCIBusId(int* device, const char* id) {
  return answer(__func__, [&] {
    unsigned domain, bus;
    refuse_if(std::sscanf(id, "%x:%x", &domain, &bus) != 2, cudaErrorInvalidValue);
    want_device(int(bus) - 1);
    *device = int(bus) - 1;
  });
}

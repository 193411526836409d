#include <cuda_runtime_api.h>

#include <algorithm>
#include <cstdint>
#include <map>
#include <mutex>
#include <vector>

#include "core/device_cache.h"
#include "core/error.h"
#include "kernels/device/capability_cuda.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::cuda {
namespace {

// The oldest compute capability that the kernels were built for; 800 is 8.0.
#ifdef __CUDA_ARCH_LIST__
constexpr int kOldestCapability = std::min({__CUDA_ARCH_LIST__});
#else
constexpr int kOldestCapability = 0;
#endif

int capability_of(int device) {
  int major, minor;
  PYCOLL_CUDA(cudaDeviceGetAttribute(&major, cudaDevAttrComputeCapabilityMajor, device));
  PYCOLL_CUDA(cudaDeviceGetAttribute(&minor, cudaDevAttrComputeCapabilityMinor, device));
  return 100 * major + 10 * minor;
}

std::string capability_text(int capability) {
  return concat(capability / 100, ".", capability % 100 / 10);
}

std::string version_text(int version) {
  return concat(version / 1000, ".", version % 1000 / 10);
}

std::vector<const void*>& known_kernels() {
  static std::vector<const void*> all;
  return all;
}

// Whether the error is fatal to the context, so that the process can do nothing more on the device.
bool loses_context(cudaError_t error) {
  switch (error) {
    case cudaErrorIllegalAddress:
    case cudaErrorMisalignedAddress:
    case cudaErrorInvalidAddressSpace:
    case cudaErrorInvalidPc:
    case cudaErrorIllegalInstruction:
    case cudaErrorHardwareStackError:
    case cudaErrorLaunchFailure:
    case cudaErrorLaunchTimeout:
    case cudaErrorAssert:
    case cudaErrorECCUncorrectable: return true;
    default: return false;
  }
}

bool is_supported(cudaError_t error, const char* call) {
  if (error != cudaErrorNotSupported) return check(error, call), true;
  cudaGetLastError();
  return false;
}

DeviceCache& cache() {
  static auto& all = *new DeviceCache;  // Communicators may release memory while the process exits.
  return all;
}

// Returns pycoll's own pool for the current device, or null where there are no pools. The default pool releases its
// memory whenever the host waits, and mapping it again takes longer than most kernels.
cudaMemPool_t pool() {
  static std::mutex mutex;
  static std::map<int, cudaMemPool_t> pools;
  int device;
  PYCOLL_CUDA(cudaGetDevice(&device));
  const std::lock_guard lock(mutex);
  if (const auto found = pools.find(device); found != pools.end()) return found->second;
  cudaMemPoolProps properties{};
  properties.allocType = cudaMemAllocationTypePinned;
  properties.location.type = cudaMemLocationTypeDevice;
  properties.location.id = device;
  cudaMemPool_t fresh;
  if (!is_supported(cudaMemPoolCreate(&fresh, &properties), "cudaMemPoolCreate")) return pools[device] = nullptr;
  uint64_t kept = UINT64_MAX;
  PYCOLL_CUDA(cudaMemPoolSetAttribute(fresh, cudaMemPoolAttrReleaseThreshold, &kept));
  return pools[device] = fresh;
}

}  // namespace

void check(int code, const char* call) {
  const auto error = cudaError_t(code);
  if (error == cudaSuccess) return;
  cudaGetLastError();  // This clears the error, so that the next call does not report it.
  if (error == cudaErrorInsufficientDriver) {
    int driver = 0;
    cudaDriverGetVersion(&driver);
    PYCOLL_CHECK_AS(DeviceError, driver, "cuda: this machine has no NVIDIA driver (libcuda.so.1)");
    throw DeviceError(concat("cuda: pycoll was built with CUDA ", version_text(CUDART_VERSION),
                             ", and this machine's NVIDIA driver knows only CUDA ", version_text(driver),
                             ": install a newer driver, or build pycoll with that CUDA"));
  }
  if (int device; error == cudaErrorNoKernelImageForDevice && cudaGetDevice(&device) == cudaSuccess) {
    const std::string why = why_no_kernels(device);
    PYCOLL_CHECK_AS(DeviceError, why.empty(), "cuda: ", why, "; pass arrays in host memory");
    throw DeviceError(concat("cuda: ", describe_device(device),
                             ", for which pycoll's kernels were not built (CMAKE_CUDA_ARCHITECTURES)"));
  }
  PYCOLL_CHECK_AS(DeviceError, error != cudaErrorNoDevice,
                  "cuda: no device is visible (CUDA_VISIBLE_DEVICES, nvidia-smi)");
  throw DeviceError(concat("cuda: ", call, " failed: ", cudaGetErrorName(error), ": ", cudaGetErrorString(error),
                           loses_context(error)
                               ? "; the device's context is lost: this process cannot use the device any "
                                 "more, and it may be work of an earlier call that failed"
                               : ""));
}

std::string describe_device(int device) {
  cudaDeviceProp properties;
  PYCOLL_CUDA(cudaGetDeviceProperties(&properties, device));
  return concat("GPU ", device, " (", std::string(properties.name), ") has compute capability ",
                capability_text(capability_of(device)));
}

std::string why_no_kernels(int device) {
  if (capability_of(device) >= kOldestCapability) return "";
  return concat(describe_device(device), ", and pycoll's kernels want ", capability_text(kOldestCapability),
                " or newer");
}

int device_count() {
  int count = 0;
  PYCOLL_CUDA(cudaGetDeviceCount(&count));
  return count;
}

void* driver_function(const char* name) {
  device_count();  // This raises if the driver or the device is missing.
  void* found = nullptr;
#if CUDART_VERSION >= 12050
  PYCOLL_CUDA(cudaGetDriverEntryPointByVersion(name, &found, 12000, cudaEnableDefault, nullptr));
#else
  PYCOLL_CUDA(cudaGetDriverEntryPoint(name, &found, cudaEnableDefault, nullptr));
#endif
  return found;
}

int runtime_version() {
  return CUDART_VERSION;
}

bool register_kernel(const void* function) {
  known_kernels().push_back(function);
  return true;
}

void load_kernels() {
  cudaFuncAttributes attributes;
  for (const void* const function : known_kernels()) PYCOLL_CUDA(cudaFuncGetAttributes(&attributes, function));
}

unsigned most_blocks() {
  int device, processors;
  PYCOLL_CUDA(cudaGetDevice(&device));
  PYCOLL_CUDA(cudaDeviceGetAttribute(&processors, cudaDevAttrMultiProcessorCount, device));
  return unsigned(processors) * 8;
}

void read(void* to, const void* from, size_t bytes, Stream stream) {
  const auto on = static_cast<cudaStream_t>(stream);
  cudaStreamCaptureStatus capture;
  PYCOLL_CUDA(cudaStreamIsCapturing(on, &capture));
  PYCOLL_CHECK_AS(
      DeviceError, capture == cudaStreamCaptureStatusNone,
      "cuda: this call waits for what the device finds, and its stream is being captured into a CUDA graph");
  await_stream(stream);  // The copy would wait without a deadline.
  PYCOLL_CUDA(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToHost, on));
  await_stream(stream);
}

std::byte* allocate(size_t bytes, Stream stream) {
  void* memory;
  const cudaMemPool_t own = pool();
  const auto error =
      own ? cudaMallocFromPoolAsync(&memory, bytes, own, static_cast<cudaStream_t>(stream)) : cudaErrorNotSupported;
  if (!is_supported(error, "cudaMallocFromPoolAsync")) return cache().allocate(bytes, stream);
  return static_cast<std::byte*>(memory);
}

void release(std::byte* memory, Stream stream) noexcept {
  if (!cache().release(memory, stream)) cudaFreeAsync(memory, static_cast<cudaStream_t>(stream));
}

void trim_pool() {
  cache().trim();
  if (const cudaMemPool_t own = pool()) PYCOLL_CUDA(cudaMemPoolTrimTo(own, 0));
}

}  // namespace pycoll::kernels::cuda

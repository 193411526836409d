// CUDA's errors: their names, and those that calls return because a test wants it.
#include <array>
#include <atomic>
#include <cstdlib>
#include <mutex>

#include "call.h"

using namespace stand_in;

namespace {

struct Named {
  cudaError_t error;
  const char *name, *says;
};
#define NAMED(error, says) \
  Named {                  \
    error, #error, says    \
  }
constexpr std::array kErrors = {
    NAMED(cudaSuccess, "no error"),
    NAMED(cudaErrorInvalidValue, "invalid argument"),
    NAMED(cudaErrorMemoryAllocation, "out of memory"),
    NAMED(cudaErrorInitializationError, "initialization error"),
    NAMED(cudaErrorInvalidConfiguration, "invalid configuration argument"),
    NAMED(cudaErrorInvalidMemcpyDirection, "invalid copy direction for memcpy"),
    NAMED(cudaErrorInsufficientDriver, "CUDA driver version is insufficient for CUDA runtime version"),
    NAMED(cudaErrorInvalidDeviceFunction, "invalid device function"),
    NAMED(cudaErrorNoDevice, "no CUDA-capable device is detected"),
    NAMED(cudaErrorNoKernelImageForDevice, "no kernel image is available for execution on the device"),
    NAMED(cudaErrorInvalidDevice, "invalid device ordinal"),
    NAMED(cudaErrorInvalidResourceHandle, "invalid resource handle"),
    NAMED(cudaErrorDeviceUninitialized, "invalid device context"),
    NAMED(cudaErrorPeerAccessUnsupported, "peer access is not supported between these two devices"),
    NAMED(cudaErrorPeerAccessAlreadyEnabled, "peer access is already enabled"),
    NAMED(cudaErrorPeerAccessNotEnabled, "peer access has not been enabled"),
    NAMED(cudaErrorNotReady, "device not ready"),
    NAMED(cudaErrorHostMemoryAlreadyRegistered, "part or all of the requested memory range is already mapped"),
    NAMED(cudaErrorHostMemoryNotRegistered, "pointer does not correspond to a registered memory region"),
    NAMED(cudaErrorIllegalState, "the operation cannot be performed in the present state"),
    NAMED(cudaErrorIllegalAddress, "an illegal memory access was encountered"),
    NAMED(cudaErrorNotPermitted, "operation not permitted"),
    NAMED(cudaErrorNotSupported, "operation not supported"),
    NAMED(cudaErrorStreamCaptureUnsupported, "operation not permitted when stream is capturing"),
    NAMED(cudaErrorStreamCaptureInvalidated, "operation failed due to a previous error during capture"),
    NAMED(cudaErrorStreamCaptureMerge, "operation would result in a merge of separate capture sequences"),
    NAMED(cudaErrorStreamCaptureUnmatched, "capture was not ended in the same stream as it began"),
    NAMED(cudaErrorStreamCaptureUnjoined, "capturing stream has unjoined work"),
    NAMED(cudaErrorStreamCaptureIsolation, "dependency created on uncaptured work in another stream"),
    NAMED(cudaErrorStreamCaptureImplicit,
          "operation would make the legacy stream depend on a capturing blocking stream"),
    NAMED(cudaErrorCapturedEvent, "operation not permitted on an event last recorded in a capturing stream"),
    NAMED(cudaErrorStreamCaptureWrongThread,
          "attempt to terminate a thread-local capture sequence from another thread"),
    NAMED(cudaErrorUnknown, "unknown error"),
};

const Named* find(cudaError_t error) {
  for (const Named& each : kErrors)
    if (each.error == error) return &each;
  return nullptr;
}

}  // namespace

cudaError_t stand_in::error_named(const std::string& name) {
  for (const Named& each : kErrors)
    if (name == each.name) return each.error;
  report("no error of CUDA's is known as " + name, {});
}

STAND_IN_API const char* cudaGetErrorName(cudaError_t error) {
  const Named* const found = find(error);
  return found ? found->name : "unrecognized error code";
}
STAND_IN_API const char* cudaGetErrorString(cudaError_t error) {
  const Named* const found = find(error);
  return found ? found->says : "unrecognized error code";
}

// ---- STAND_IN_FAIL="cudaMemcpyAsync:3,cudaMalloc:1:cudaErrorMemoryAllocation"

namespace {

struct Failure {
  std::string call;
  int calls;  // until then
  cudaError_t error;
};

std::vector<Failure> read(const char* text) {
  std::vector<Failure> all;
  std::istringstream plan(text ? text : "");
  for (std::string each; std::getline(plan, each, ',');) {
    std::istringstream parts(each);
    std::string call, calls, error;
    std::getline(parts, call, ':'), std::getline(parts, calls, ':'), std::getline(parts, error);
    all.push_back({call, std::atoi(calls.c_str()), error.empty() ? cudaErrorUnknown : error_named(error)});
  }
  return all;
}

std::mutex mutex;
std::vector<Failure>& planned() {
  static auto* const all = new std::vector(read(std::getenv("STAND_IN_FAIL")));
  return *all;
}

}  // namespace

void stand_in::plan_failures(const char* text) {
  const std::lock_guard lock(mutex);
  planned() = read(text);
}

cudaError_t stand_in::planned_failure(std::string_view call) {
  const std::lock_guard lock(mutex);
  for (Failure& each : planned())
    if (each.call == call && --each.calls == 0) return each.error;
  return cudaSuccess;
}

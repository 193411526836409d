// Kernels: what nvcc's host code registers and launches, and the CPU bodies that run in their place.
#include <cxxabi.h>

#include <atomic>
#include <cstring>
#include <map>
#include <mutex>
#include <regex>
#include <thread>

#include "kernel_parameter.h"
#include "kernel_watch.h"
#include "runtime.h"
#include "settings.h"
#include "turns.h"

namespace stand_in {
namespace {

struct Body {
  size_t bytes = 0;
  RunBody run = nullptr, run_watched = nullptr;
};

// Known from when libraries are loaded, whatever becomes of the process.
struct Registry {
  std::mutex mutex;
  std::map<std::string, Body> bodies;          // by type
  std::map<const void*, std::string> kernels;  // by the function that the host calls
};
Registry& registry() {
  static auto* const all = new Registry;
  return *all;
}

std::atomic<uint64_t> launches{0};
thread_local Clock::time_point begun;  // the kernel of this thread

// A name without what compilers differ in: how they call anonymous namespaces, and spaces.
std::string readable(const char* mangled) {
  static const std::regex ignored(R"(_GLOBAL__N__\w+::|_INTERNAL_\w+::|\(anonymous namespace\)::| )");
  int status = 0;
  char* const text = abi::__cxa_demangle(mangled, nullptr, nullptr, &status);
  const std::string name = std::regex_replace(std::string(status ? mangled : text), ignored, "");
  std::free(text);
  return name;
}

// "...run_body<BODY>(BODY)" -> "BODY"
std::string body_of(const std::string& kernel) {
  static constexpr std::string_view kBegin = "run_body<";
  const size_t begin = kernel.find(kBegin);
  if (begin == std::string::npos) return kernel;
  size_t end = begin + kBegin.size();
  for (int depth = 1; end < kernel.size(); ++end) {
    depth += (kernel[end] == '<') - (kernel[end] == '>');
    if (depth == 0) break;
  }
  return kernel.substr(begin + kBegin.size(), end - begin - kBegin.size());
}

struct Launch {
  dim3 grid, block;
  size_t shared = 0;
  cudaStream_t stream = nullptr;
};
thread_local std::vector<Launch> pushed;

void want_kernel_image() {
  refuse_if(settings().capability < 70, cudaErrorNoKernelImageForDevice);
}

void want_kernel(const void* function) {
  const std::lock_guard lock(registry().mutex);
  refuse_if(!registry().kernels.contains(function), cudaErrorInvalidDeviceFunction);
}

void want_configuration(const Launch& how) {
  const dim3 &grid = how.grid, &block = how.block;
  const bool fits = grid.x && grid.y && grid.z && grid.x <= 0x7fffffff && grid.y <= 65535 && grid.z <= 65535 &&
                    block.x && block.y && block.z && block.x <= 1024 && block.y <= 1024 && block.z <= 64 &&
                    size_t(block.x) * block.y * block.z <= 1024;
  refuse_if(!fits, cudaErrorInvalidConfiguration);
  refuse_if(how.shared > 48 << 10, cudaErrorInvalidValue);
}

void launch(const void* function, const Launch& how, void** parameters, const Call& call) {
  want_configuration(how);
  want_kernel_image();
  Stream& stream = runtime().streams.at(how.stream, call);
  refuse_if(stream.device != current_device(), cudaErrorInvalidResourceHandle);
  Body body;
  {
    const std::lock_guard lock(registry().mutex);
    const auto kernel = registry().kernels.find(function);
    refuse_if(kernel == registry().kernels.end(), cudaErrorInvalidDeviceFunction);
    const auto found = registry().bodies.find(body_of(kernel->second));
    if (found == registry().bodies.end()) report("no CPU body is known for the kernel " + kernel->second, {call});
    body = found->second;
  }
  runtime().streams.load(function, stream.device, call);
  runtime().streams.wait_for_room(stream, call);
  const cudaError_t failure = planned_failure("kernel");
  const auto parameter = parameter_of(parameters[0], body.bytes, call, stream.device);
  const uint32_t blocks = how.grid.x, seed = runtime().streams.draw(stream);
  const int device = stream.device;
  runtime().streams.put(stream, call, [=] {
    if (failure) return runtime().streams.fail(cudaErrorIllegalAddress);
    const Turn turn(device);
    begun = Clock::now();
    try {
      if (body.run_watched && settings().races) {
        const auto watch = std::make_unique<KernelWatch>();
        body.run_watched(parameter.get(), blocks, seed);
      } else {
        body.run(parameter.get(), blocks, seed);
      }
    } catch (const std::exception& error) {
      report(text("a kernel failed: ", error.what()), {call});
    }
  });
  ++launches;
}

}  // namespace
}  // namespace stand_in

using namespace stand_in;

void stand_in_add_body(const char* type, size_t bytes, RunBody run) {
  const std::lock_guard lock(registry().mutex);
  Body& body = registry().bodies[readable(type)];
  body.bytes = bytes, body.run = run;
}
void stand_in_add_watched_body(const char* type, RunBody run) {
  const std::lock_guard lock(registry().mutex);
  registry().bodies[readable(type)].run_watched = run;
}

bool stand_in_pause() {
  end_slice_if_due();
  std::this_thread::sleep_for(std::chrono::microseconds(100));
  return Clock::now() - begun < settings().patience;
}

int stand_in_capability() {
  return settings().capability;
}

uint64_t stand_in_launches() {
  return launches;
}

// ---- What nvcc's host code calls.

STAND_IN_API void** __cudaRegisterFatBinary(void* binary) {
  return static_cast<void**>(binary);
}
STAND_IN_API void __cudaRegisterFatBinaryEnd(void**) {}
STAND_IN_API void __cudaUnregisterFatBinary(void**) {}
STAND_IN_API char __cudaInitModule(void**) {
  return 1;
}
STAND_IN_API void __cudaRegisterFunction(void**, const char* function, char*, const char* name, int, uint3*, uint3*,
                                         dim3*, dim3*, int*) {
  const std::lock_guard lock(registry().mutex);
  registry().kernels[function] = readable(name);
}
STAND_IN_API unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, CUstream_st* stream) {
  pushed.push_back({grid, block, shared, stream});
  return 0;
}
CUDA_API __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared, void* stream) {
  if (pushed.empty()) return cudaErrorMissingConfiguration;
  const Launch last = pushed.back();
  pushed.pop_back();
  *grid = last.grid, *block = last.block, *shared = last.shared, *static_cast<cudaStream_t*>(stream) = last.stream;
  return cudaSuccess;
}
CUDA_API __cudaGetKernel(cudaKernel_t* kernel, const void* function) {
  *kernel = reinterpret_cast<cudaKernel_t>(const_cast<void*>(function));
  return cudaSuccess;
}
CUDA_API __cudaLaunchKernel(cudaKernel_t kernel, dim3 grid, dim3 block, void** parameters, size_t shared,
                            cudaStream_t stream) {
  return cudaLaunchKernel(kernel, grid, block, parameters, shared, stream);
}

CUDA_API cudaFuncGetAttributes(cudaFuncAttributes* all, const void* function) {
  return answer(__func__, [&](const Call& call) {
    want_kernel(function);
    want_kernel_image();
    runtime().streams.load(function, current_device(), call);
    *all = {};
    all->maxThreadsPerBlock = 1024;
    all->binaryVersion = all->ptxVersion = settings().capability;
  });
}
CUDA_API cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void* function, int threads, size_t,
                                                                unsigned) {
  return answer(__func__, [&](const Call& call) {
    want_kernel(function);
    refuse_if(threads <= 0, cudaErrorInvalidValue);
    runtime().streams.load(function, current_device(), call);
    *blocks = kBlocksPerProcessor;
  });
}
CUDA_API cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void* function, int threads, size_t shared) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(blocks, function, threads, shared, 0);
}

CUDA_API cudaLaunchKernel(const void* function, dim3 grid, dim3 block, void** parameters, size_t shared,
                          cudaStream_t stream) {
  return answer(__func__, [&](const Call& call) { launch(function, {grid, block, shared, stream}, parameters, call); });
}

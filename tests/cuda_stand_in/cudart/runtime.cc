#include "runtime.h"

#include <pthread.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <cstdlib>
#include <utility>

#include "fault.h"
#include "settings.h"

namespace stand_in {
namespace {

thread_local std::optional<std::string> logged_calls;
std::atomic<Runtime*> made{nullptr};
std::atomic<bool> forked{false};  // from a process that had made it
std::mutex making;
thread_local cudaError_t last_error = cudaSuccess;

Runtime* make() {
  catch_faults();
  static const bool once = [] {
    pthread_atfork(nullptr, nullptr, [] { forked = made.load() != nullptr; });
    std::atexit([] {
      if (Runtime* const all = made; all && !forked) all->streams.halt();
    });
    return true;
  }();
  (void)once;
  return new Runtime;  // for good: its threads outlive main()
}

}  // namespace

Runtime& runtime() {
  if (Runtime* const all = made.load(std::memory_order_acquire)) return *all;
  const std::lock_guard lock(making);
  if (!made) made = make();
  return *made;
}

void Runtime::wait_for_all_devices(const Call& call) {
  for (int device = 0; device < settings().devices; ++device) streams.wait_for_device(device, call);
}

int driver_version() {
  const Settings now = settings();
  return now.devices < 0 ? 0 : now.driver ? now.driver : CUDART_VERSION;
}

cudaError_t refusal() {
  const int devices = settings().devices;
  if (driver_version() / 1000 < CUDART_VERSION / 1000) return cudaErrorInsufficientDriver;
  if (devices == 0) return cudaErrorNoDevice;
  if (forked) return cudaErrorInitializationError;
  const Runtime* const all = made;
  return all ? all->streams.failure() : cudaSuccess;
}

cudaError_t refusal_of(const char* call) {
  if (logged_calls) *logged_calls += text(call, '\n');
  if (const cudaError_t error = refusal()) return error;
  if (const cudaError_t error = planned_failure(call)) return error;
  Runtime* const all = made;
  if (all) all->streams.enter_driver();
  return all ? all->captures.refusal(call) : cudaSuccess;
}

cudaError_t remember(cudaError_t error) {
  return error == cudaSuccess ? error : last_error = error;
}

}  // namespace stand_in

const char* stand_in_take_calls() {
  thread_local std::string taken;
  taken = std::exchange(stand_in::logged_calls, "").value_or("");
  return taken.c_str();
}

using namespace stand_in;

void stand_in_forget() {
  forked = false;
  made = nullptr;
  last_error = cudaSuccess;
  stand_in_report_to(STDERR_FILENO);  // its own, which may be another file than the parent's
}

CUDA_API cudaGetLastError() {
  const cudaError_t error = std::exchange(last_error, cudaSuccess);
  const cudaError_t lasting = refusal();
  return lasting == cudaErrorIllegalAddress ? lasting : error;
}
CUDA_API cudaPeekAtLastError() {
  return last_error;
}

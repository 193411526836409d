// A call of CUDA's interface: who made it, what it returns, and what is said where it was wrong.
#pragma once
#include <cuda_runtime_api.h>

#include <array>
#include <concepts>
#include <sstream>
#include <string>
#include <string_view>
#include <vector>

#include "interface.h"

#define CUDA_API STAND_IN_API cudaError_t

namespace stand_in {

struct Call {
  const char* name = "";
  std::array<void*, 10> callers{};  // innermost first

  Call() = default;
  explicit Call(const char* name);
};

// Whether pycoll's compiled code has made it.
bool is_by_pycoll(const Call& call);

// An error that a call returns.
struct Refused {
  cudaError_t error;
};
inline void refuse_if(bool wrong, cudaError_t error) {
  if (wrong) throw Refused{error};
}

// For what CUDA leaves undefined: says what was done wrong, and which calls led to it; ends the process with this code.
inline constexpr int kReported = 97;
[[noreturn]] void report(const std::string& what, const std::vector<Call>& calls);

template <class... Parts>
std::string text(const Parts&... parts) {
  std::ostringstream all;
  (all << ... << parts);
  return all.str();
}

cudaError_t error_named(const std::string& name);
// What STAND_IN_FAIL says of this call; each one is counted.
cudaError_t planned_failure(std::string_view call);
void plan_failures(const char* text);

// Why a call cannot be made now: no device, one that has failed, or a forked process. Else cudaSuccess.
cudaError_t refusal();
int driver_version();  // the CUDA that the driver knows; 0: there is no driver
// Why it cannot, or must not, be this one.
cudaError_t refusal_of(const char* call);
// Keeps an error for cudaGetLastError.
cudaError_t remember(cudaError_t error);

// What a function of the interface returns: `body` throws Refused, or succeeds.
template <class Body>
cudaError_t answer(const char* name, Body&& body) {
  if (const cudaError_t error = refusal_of(name)) return remember(error);
  try {
    if constexpr (std::invocable<Body, const Call&>) {
      body(Call(name));
    } else {
      body();
    }
    return remember(refusal());  // what it waited for may have failed
  } catch (const Refused& refused) {
    return remember(refused.error);
  }
}

}  // namespace stand_in

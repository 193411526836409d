// Found before csrc's where *_cuda.cu are compiled for the CPU: makes every body that host code could launch known to
// the stand-in, by its type's name. Launches come from the same files as nvcc compiled them; from here nothing is
// launched.
#pragma once
#include <typeinfo>

#include "../../../../cpp/on_fibers/fibers.h"
#include "cudart/interface.h"
#include "kernels/device/runtime_cuda.h"

namespace pycoll::kernels::device {
namespace {

template <class Body>
struct OnFibers {
  static void run(const void* at, uint32_t blocks, uint64_t seed) {
    const Body& body = *static_cast<const Body*>(at);
    const auto thread = [&body, capability = stand_in_capability()](fibers::Thread& on) {
      on.set_capability(capability);
      body(on);
    };
    run_on_fibers(blocks, seed, thread, stand_in_pause, kProcessors * kBlocksPerProcessor);
  }
#ifdef __SANITIZE_THREAD__
  inline static const bool known = (stand_in_add_watched_body(typeid(Body).name(), run), true);
#else
  inline static const bool known = (stand_in_add_body(typeid(Body).name(), sizeof(Body), run), true);
#endif
};

class Machine {
 public:
  explicit Machine(cuda::Stream) {}
  uint32_t fill() const { return 1; }
  void zero(std::byte*, size_t) {}
  template <class Body>
  void run(uint64_t, const Body&) {
    (void)OnFibers<Body>::known;
  }
};

}  // namespace
}  // namespace pycoll::kernels::device

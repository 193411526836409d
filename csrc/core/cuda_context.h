// The CUDA context of a thread, for another thread that works in its place.
#pragma once

namespace pycoll {

// A captured CUDA context. It uses the driver that the program has loaded, so it needs none of pycoll's kernels, and
// never initializes CUDA.
class CudaContext {
 public:
  // Captures the calling thread's context, if it has one.
  CudaContext();
  // Makes the context current on the calling thread, and so selects its GPU there.
  void enter() const;

 private:
  void* context_ = nullptr;
  int (*set_)(void*) = nullptr;
};

}  // namespace pycoll

// The CUDA context of a thread, for another thread that works in its place.
#pragma once

namespace pycoll {

// It asks the driver that the program has loaded, so it needs no kernels of pycoll's, and starts no CUDA by itself.
class CudaContext {
 public:
  // That of the calling thread, or none.
  CudaContext();
  // Makes it the calling thread's, and so selects its GPU there.
  void enter() const;

 private:
  void* context_ = nullptr;
  int (*set_)(void*) = nullptr;
};

}  // namespace pycoll

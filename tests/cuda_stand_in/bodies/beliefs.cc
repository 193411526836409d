// The kernels with which `make gpu` checks the stand-in's beliefs, as bodies for the CPU.
#include "../../../bench/gpu/beliefs/bodies.h"
#include "kernels/device/cuda_context.h"

namespace beliefs {
using pycoll::kernels::device::OnFibers;

const bool known = OnFibers<Wait>::known && OnFibers<Copy>::known && OnFibers<PingPong>::known;

}  // namespace beliefs

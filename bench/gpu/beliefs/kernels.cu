// The bodies as kernels, with the instructions that pycoll's own have. Python launches them by these addresses.
#include "bodies.h"
#include "kernels/device/cuda_context.h"

using pycoll::kernels::device::run_body;

extern "C" {
const void* wait_kernel = reinterpret_cast<const void*>(run_body<beliefs::Wait>);
const void* copy_kernel = reinterpret_cast<const void*>(run_body<beliefs::Copy>);
const void* ping_pong_kernel = reinterpret_cast<const void*>(run_body<beliefs::PingPong>);
}

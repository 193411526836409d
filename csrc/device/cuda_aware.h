// Tests whether a transport accepts device memory, as a CUDA-aware MPI does. The library's own claim is not enough: it
// may be wrong, or true of some links only.
#pragma once
#include "core/device_stream.h"
#include "transport/transport.h"

namespace pycoll {

// Verifies an untested claim of CUDA support by sending device messages around a ring. All ranks call it together, with
// nothing in flight. Afterwards transport.takes(device) is the same on all, and false if a message was wrong, failed or
// did not arrive. Without a claim nothing is tried, since some libraries would crash.
void try_device_memory(Transport& transport, DeviceStream& stream, Deadline deadline);

}  // namespace pycoll

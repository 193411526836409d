// Whether a transport takes a device's memory itself, as a CUDA-aware MPI does. What its library says of itself is not
// enough: it may be wrong, or true of some links alone.
#pragma once
#include "core/device_stream.h"
#include "transport/transport.h"

namespace pycoll {

// Collective, by ranks that are in step and have nothing under way. Where it is claimed and nobody has tried yet, every
// rank's device sends messages to the next one's, and what comes there is compared. From then on
// transport.takes(device) tells, alike on all ranks: it is false if a message was wrong, failed or did not come. It is
// not tried where nobody claims it: some libraries end the process with a fault.
void try_device_memory(Transport& transport, DeviceStream& stream, Deadline deadline);

}  // namespace pycoll

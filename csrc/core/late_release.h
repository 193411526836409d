// Keeps memory for a device that is stuck. Its work cannot be cancelled, and may still run after the call that enqueued
// it has raised, or after the communicator is gone. Any thread may call these.
#pragma once
#include <memory>

#include "core/device_stream.h"

namespace pycoll {

// Whether the device has yet to reach the event. One that has failed never will, and runs nothing any more.
bool is_pending(const DeviceEvent& event);
// Holds `memory` until a release_reached() finds that the stream has done the work that it has now.
void release_after(const DeviceStream& stream, std::shared_ptr<void> memory);
void release_reached();

}  // namespace pycoll

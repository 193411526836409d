// What a process has of the pretended machine. Made by the first call that needs it.
#pragma once
#include "accesses.h"
#include "capture.h"
#include "device_memory.h"
#include "host_memory.h"
#include "imports.h"
#include "peers.h"
#include "pool.h"
#include "stream.h"

namespace stand_in {

struct Runtime {
  DeviceMemory memory;
  Accesses accesses;
  HostMemory host;
  Streams streams;
  Captures captures;
  Pools pools;
  Peers peers;
  Imports imports;

  void wait_for_all_devices(const Call& call);
};
Runtime& runtime();

void note_memory(bool pinned, int64_t bytes);  // for stand_in_memory_bytes
int current_device();                          // of this thread
void want_device(int device);
void open_context(int device);  // by the first call that needs one there

}  // namespace stand_in

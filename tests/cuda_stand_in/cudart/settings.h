// What the environment says of the machine that is pretended. stand_in_set() changes it while a process runs.
#pragma once
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <string>

namespace stand_in {

using Clock = std::chrono::steady_clock;

struct Settings {
  uint64_t seed = 1;                // STAND_IN_SEED: of all that is drawn; 0: no work is held back
  int devices = 1;                  // STAND_IN_DEVICES; 0: none is visible, -1: there is no driver
  int driver = 0;                   // STAND_IN_DRIVER: the CUDA that it knows, 12040 is 12.4; 0: the runtime's
  size_t memory = size_t(8) << 30;  // STAND_IN_MEMORY: bytes of each device
  bool no_ipc = false;              // STAND_IN_NO_IPC: as in containers that do not share their processes' names
  bool no_files = false;            // STAND_IN_NO_FILES: no memory can be had as a file
  bool no_peer = false;             // STAND_IN_NO_PEER: no device reaches another's memory
  bool races = false;               // STAND_IN_RACES: accesses that nothing orders are reported
  int capability = 90;              // STAND_IN_CAPABILITY: 75 is 7.5; below 70 no kernel has an image
  int broken_peer = 0;         // STAND_IN_BROKEN_PEER: access to another device's memory is granted, and does not work
  bool other_address = false;  // STAND_IN_OTHER_ADDRESS: kernels reach registered memory at another address than hosts
  bool one_queue = false;      // STAND_IN_ONE_QUEUE: the streams of a device share one hardware queue
  bool lazy = false;           // STAND_IN_LAZY: a kernel is loaded at its first use, which waits for those that run
  size_t launches = 1024;      // STAND_IN_LAUNCHES: that a stream holds, before the next one blocks
  std::string turns;  // STAND_IN_TURNS: a folder, by which processes take turns on a device; empty: they have MPS
  double bus = 0;     // STAND_IN_BUS: bytes a second, each way; 0: as fast as the copy is
  std::chrono::seconds patience{
      60};  // STAND_IN_PATIENCE: for how long the host, or a kernel, waits before that is an error
};

Settings settings();

}  // namespace stand_in

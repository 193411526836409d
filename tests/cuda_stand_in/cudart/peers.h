// Which devices of this process reach the memory of which others.
#pragma once
#include <mutex>
#include <set>

#include "device_memory.h"

namespace stand_in {

class Peers {
 public:
  // Whether kernels of a device may touch an allocation.
  bool reaches(int device, const Allocation& allocation);
  void enable(int device, int peer);
  void disable(int device, int peer);

 private:
  std::mutex mutex_;
  std::set<std::pair<int, int>> enabled_;  // device, peer
};

// Whether a device could reach the memory of another one.
bool can_reach(int device, int peer);
// Maps memory of device `owner`, which lies in a file, for the current device. Between two devices it is as broken as
// STAND_IN_BROKEN_PEER says: 1: nothing passes; 2: only the first page does, where flags are; 3: writes are lost.
void map_peer_pages(Pages pages, int file, size_t offset, int owner);

}  // namespace stand_in

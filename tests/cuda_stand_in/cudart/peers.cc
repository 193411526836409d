#include "peers.h"

#include <sys/mman.h>

#include "runtime.h"
#include "settings.h"

namespace stand_in {

bool can_reach(int device, int peer) {
  return device != peer && !settings().no_peer;
}

void map_peer_pages(Pages pages, int file, size_t offset, int owner) {
  runtime().memory.map_pages(pages, file, offset);
  const int broken = settings().broken_peer;
  const size_t working = broken == 2 ? DeviceMemory::kPage : 0;
  if (!broken || owner == current_device() || working == pages.bytes) return;
  // A private mapping of the file shows what its owner writes, until this process writes to the page.
  void* const at = reinterpret_cast<void*>(pages.begin + DeviceMemory::kShadow + working);
  const int flags = MAP_PRIVATE | MAP_FIXED | MAP_NORESERVE | (broken == 3 ? 0 : MAP_ANONYMOUS);
  if (mmap(at, pages.bytes - working, PROT_READ | PROT_WRITE, flags, broken == 3 ? file : -1, off_t(offset)) != at)
    report("cannot map another device's memory", {});
}

// Memory of pools is not meant by cudaDeviceEnablePeerAccess.
bool Peers::reaches(int device, const Allocation& allocation) {
  if (allocation.device == device) return true;
  const std::lock_guard lock(mutex_);
  return !allocation.pool && enabled_.contains({device, allocation.device});
}

void Peers::enable(int device, int peer) {
  refuse_if(device == peer, cudaErrorInvalidDevice);
  refuse_if(!can_reach(device, peer), cudaErrorPeerAccessUnsupported);
  const std::lock_guard lock(mutex_);
  refuse_if(!enabled_.emplace(device, peer).second, cudaErrorPeerAccessAlreadyEnabled);
}

void Peers::disable(int device, int peer) {
  const std::lock_guard lock(mutex_);
  refuse_if(!enabled_.erase({device, peer}), cudaErrorPeerAccessNotEnabled);
}

}  // namespace stand_in

using namespace stand_in;

CUDA_API cudaDeviceCanAccessPeer(int* can, int device, int peer) {
  return answer(__func__, [&] {
    want_device(device), want_device(peer);
    *can = can_reach(device, peer);
  });
}
CUDA_API cudaDeviceEnablePeerAccess(int peer, unsigned flags) {
  return answer(__func__, [&] {
    want_device(peer);
    refuse_if(flags != 0, cudaErrorInvalidValue);
    runtime().peers.enable(current_device(), peer);
  });
}
CUDA_API cudaDeviceDisablePeerAccess(int peer) {
  return answer(__func__, [&] {
    want_device(peer);
    runtime().peers.disable(current_device(), peer);
  });
}

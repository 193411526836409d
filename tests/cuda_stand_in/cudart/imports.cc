#include "imports.h"

#include <fcntl.h>
#include <unistd.h>

#include <cstring>

#include "runtime.h"
#include "settings.h"

namespace stand_in {
namespace {

// What a cudaIpcMemHandle_t holds.
struct Handle {
  pid_t process;
  int file;  // of that process
  uint64_t offset, pages, bytes;
  uint64_t number;  // also written behind the pages while the memory is allocated: no other allocation has it
  int64_t device;   // as wide as the others: handles are compared by their bytes
};
static_assert(sizeof(Handle) <= sizeof(cudaIpcMemHandle_t));

uint64_t number_at(int file, uint64_t offset) {
  uint64_t number = 0;
  return pread(file, &number, sizeof(number), off_t(offset)) == sizeof(number) ? number : 0;
}

struct flock range(short type, uint64_t offset, uint64_t bytes) {
  struct flock all = {};
  all.l_type = type, all.l_whence = SEEK_SET, all.l_start = off_t(offset), all.l_len = off_t(bytes);
  return all;
}

Handle describe(const Allocation& allocation) {
  static std::mutex mutex;
  static uint64_t last = 0;
  const int file = runtime().memory.file();
  const uint64_t offset = DeviceMemory::offset(allocation.pages), end = offset + allocation.pages.bytes;
  const std::lock_guard lock(mutex);
  uint64_t number = number_at(file, end);
  if (!number) {
    number = ++last;
    refuse_if(pwrite(file, &number, sizeof(number), off_t(end)) != sizeof(number), cudaErrorMapBufferObjectFailed);
  }
  return {getpid(), file, offset, allocation.pages.bytes, allocation.bytes, number, allocation.device};
}

// The file of the process that allocated the memory. While it is open, so is a lock on the memory's range, which ends
// with this process if nothing ends it before.
int open_file(const Handle& from) {
  const std::string path = text("/proc/", from.process, "/fd/", from.file);
  const int file = ::open(path.c_str(), O_RDWR | O_CLOEXEC);
  refuse_if(file < 0, cudaErrorInvalidResourceHandle);
  struct flock lock = range(F_RDLCK, from.offset, from.pages);
  if (fcntl(file, F_OFD_SETLK, &lock) == 0 && number_at(file, from.offset + from.pages) == from.number) return file;
  ::close(file);
  throw Refused{cudaErrorInvalidResourceHandle};
}

}  // namespace

bool Imports::has_reader(int file, size_t offset, size_t bytes) {
  struct flock lock = range(F_WRLCK, offset, bytes);
  return fcntl(file, F_OFD_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
}

void* Imports::open(const cudaIpcMemHandle_t& handle, const Call& call) {
  Handle from;
  std::memcpy(&from, &handle, sizeof(from));
  const std::string bytes(handle.reserved, sizeof(handle.reserved));
  const int device = current_device();
  refuse_if(from.process == getpid() || settings().no_ipc, cudaErrorDeviceUninitialized);
  refuse_if(from.device != device && !can_reach(device, int(from.device)), cudaErrorPeerAccessUnsupported);
  const std::lock_guard lock(mutex_);
  for (auto& [at, import] : all_)
    if (import.handle == bytes && import.device == device) return ++import.opened, at;
  const int file = open_file(from);
  const Pages pages = runtime().memory.take_addresses(from.pages);
  map_peer_pages(pages, file, from.offset, int(from.device));
  const Allocation made = runtime().memory.add(
      {.device = device, .pages = pages, .made = call, .imported = true, .shared = true}, from.bytes);
  void* const at = reinterpret_cast<void*>(made.begin);
  all_[at] = {bytes, device, file};
  return at;
}

// Work that still uses the memory faults.
void Imports::close(void* at) {
  const std::lock_guard lock(mutex_);
  const auto found = all_.find(at);
  refuse_if(found == all_.end(), cudaErrorInvalidValue);
  if (--found->second.opened) return;
  runtime().memory.unmap_pages(runtime().memory.remove(at)->pages);
  ::close(found->second.file);
  all_.erase(found);
}

}  // namespace stand_in

using namespace stand_in;

// Of the whole allocation that has this address.
CUDA_API cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* at) {
  return answer(__func__, [&] {
    const auto allocation = runtime().memory.find(at);
    refuse_if(!handle || !allocation || allocation->pool || allocation->imported, cudaErrorInvalidValue);
    const Handle found = describe(*allocation);
    runtime().memory.share(allocation->begin);
    std::memset(handle, 0, sizeof(*handle));
    std::memcpy(handle, &found, sizeof(found));
  });
}
CUDA_API cudaIpcOpenMemHandle(void** to, cudaIpcMemHandle_t handle, unsigned flags) {
  return answer(__func__, [&](const Call& call) {
    refuse_if(!to || flags != cudaIpcMemLazyEnablePeerAccess, cudaErrorInvalidValue);
    *to = runtime().imports.open(handle, call);
  });
}
CUDA_API cudaIpcCloseMemHandle(void* at) {
  return answer(__func__, [&] { runtime().imports.close(at); });
}

// Host memory that devices reach: allocated by CUDA, or registered. All other host memory is pageable.
#pragma once
#include <map>
#include <mutex>
#include <optional>

#include "call.h"

namespace stand_in {

struct HostRange {
  uintptr_t begin = 0;
  size_t bytes = 0;
  unsigned flags = 0;
  bool allocated = false;
  Call made;

  uintptr_t end() const { return begin + bytes; }
  // What devices add to its addresses.
  uintptr_t shift() const;
};

class HostMemory {
 public:
  void* allocate(size_t bytes, unsigned flags, const Call& call);
  void release(void* at, const Call& call);
  void add(void* at, size_t bytes, unsigned flags, const Call& call);
  void remove(void* at);
  std::optional<HostRange> find(const void* at);
  // Whether devices reach all of it.
  bool is_pinned(const void* at, size_t bytes);
  // The host's address for one that cudaHostGetDevicePointer gave. Any other address stays as it is.
  void* host_address(const void* at);

 private:
  std::mutex mutex_;
  std::map<uintptr_t, HostRange> ranges_;
};

}  // namespace stand_in

// A pool of staging buffers for segments. Pinning or allocating a page takes longer than copying it.
#pragma once
#include <map>
#include <memory>
#include <vector>

#include "core/bytes.h"
#include "core/device_stream.h"

namespace pycoll {

class SegmentPool {
 public:
  // The kind of memory. Device memory comes from cudaMalloc, since many MPIs fail on that of CUDA's pools.
  enum class Memory { pinned, device };

  explicit SegmentPool(Memory kind = Memory::pinned) : kind_(kind) {}
  ~SegmentPool();
  SegmentPool(const SegmentPool&) = delete;
  SegmentPool& operator=(const SegmentPool&) = delete;

  // Returns a buffer of at least `bytes` bytes, to be passed to give_back() later.
  std::byte* take(size_t bytes);
  void give_back(std::byte* memory, size_t bytes);
  // Grows the pool after an operation, up to a limit, to hold all the segments that it took. How many it holds at once
  // depends on timing, and this way its repetitions allocate nothing.
  void top_up();
  // Frees all buffers that are not in use.
  void trim();
  // Frees all buffers once the stream has done its work. Only the destructor may follow.
  void close_after(const DeviceStream& stream);
  // Forgets a buffer without freeing it, because somebody else may still access it.
  void leak(std::byte* memory) { all_.erase(memory); }
  // Returns the bytes in use.
  size_t taken() const { return taken_; }

 private:
  struct SizeClass {
    std::vector<std::byte*> free;
    size_t allocated = 0, takes = 0;  // `takes` counts since top_up().
  };
  void grow(size_t bytes, SizeClass& size);
  void drop(std::byte* memory);

  const Memory kind_;
  // Pinned memory has an owner, so that MPI can use it in place, and keep it after a failure.
  std::map<std::byte*, std::shared_ptr<std::byte>> all_;
  std::map<size_t, SizeClass> classes_;  // by their bytes
  size_t taken_ = 0, allocated_ = 0;
};

}  // namespace pycoll

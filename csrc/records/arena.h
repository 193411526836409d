// Memory straight from the kernel, which has it back at once when it is released. A heap would keep it, unseen by the
// job's memory budget.
#pragma once
#include <sys/mman.h>

#include <cstddef>
#include <utility>

#include "core/error.h"

namespace pycoll::records {

class Arena {
 public:
  Arena() = default;
  // Allocates zeroed memory. Pages take memory only once they are written.
  explicit Arena(size_t bytes) : bytes_(bytes) {
    if (!bytes) return;
    void* got = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    PYCOLL_CHECK_AS(Error, got != MAP_FAILED, "mapreduce: there is no room for ", bytes, " bytes of memory");
    data_ = static_cast<char*>(got);
    if (bytes >= (size_t{4} << 20)) madvise(got, bytes, MADV_HUGEPAGE);
  }
  Arena(Arena&& other) noexcept : data_(std::exchange(other.data_, nullptr)), bytes_(std::exchange(other.bytes_, 0)) {}
  Arena& operator=(Arena&& other) noexcept {
    std::swap(data_, other.data_);
    std::swap(bytes_, other.bytes_);
    return *this;
  }
  ~Arena() {
    if (data_) munmap(data_, bytes_);
  }
  char* data() const { return data_; }
  size_t bytes() const { return bytes_; }
  // Returns the pages to the kernel, which zeroes the arena.
  void clear() {
    if (data_) madvise(data_, bytes_, MADV_DONTNEED);
  }

 private:
  char* data_ = nullptr;
  size_t bytes_ = 0;
};

}  // namespace pycoll::records

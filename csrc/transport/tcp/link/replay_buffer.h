// The end of a stream of bytes, kept so that it can be sent again. Offsets count from the stream's beginning.
#pragma once
#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>

#include "core/bytes.h"

namespace pycoll::tcp {

class ReplayBuffer {
 public:
  uint64_t begin() const { return end_ - size_; }
  uint64_t end() const { return end_; }
  size_t size() const { return size_; }

  void append(ConstBytes bytes) {
    if (size_ + bytes.size() > capacity_) grow(size_ + bytes.size());
    while (!bytes.empty()) {
      const size_t at = (first_ + size_) % capacity_, count = std::min(bytes.size(), capacity_ - at);
      std::memcpy(ring_.get() + at, bytes.data(), count);
      bytes = bytes.subspan(count);
      size_ += count;
      end_ += count;
    }
  }
  // Drops the bytes before the offset. If that is past the end, the stream continues there.
  void drop_before(uint64_t offset) {
    const size_t count = offset > begin() ? std::min<uint64_t>(offset - begin(), size_) : 0;
    size_ -= count;
    first_ = size_ ? (first_ + count) % capacity_ : 0;  // An empty ring begins anew in memory that is still cached.
    end_ = std::max(end_, offset);
  }
  // Returns the contiguous bytes that start at an offset between begin() and end().
  ConstBytes from(uint64_t offset) const {
    const size_t at = (first_ + (offset - begin())) % capacity_;
    return {ring_.get() + at, std::min<size_t>(end_ - offset, capacity_ - at)};
  }
  // Frees the memory if the buffer is empty.
  void shrink() {
    if (size_) return;
    ring_.reset();
    capacity_ = 0;
  }

 private:
  void grow(size_t least) {
    const size_t capacity = least + least / 2;
    auto ring = std::make_unique_for_overwrite<std::byte[]>(capacity);
    for (size_t done = 0; done < size_;) {
      const ConstBytes piece = from(begin() + done);
      std::memcpy(ring.get() + done, piece.data(), piece.size());
      done += piece.size();
    }
    ring_ = std::move(ring);
    capacity_ = capacity;
    first_ = 0;
  }

  std::unique_ptr<std::byte[]> ring_;
  size_t capacity_ = 0, first_ = 0, size_ = 0;
  uint64_t end_ = 0;
};

}  // namespace pycoll::tcp

// Temporary memory that an operation borrows and the communicator keeps for the next one.
#pragma once
#include <algorithm>
#include <exception>
#include <memory>
#include <new>

#include "core/bytes.h"
#include "core/device_stream.h"
#include "core/memory_owner.h"

namespace pycoll {

class Scratch {
 public:
  Scratch() = default;
  // Uses memory of the stream's device, for work that is enqueued there. A null stream means host memory.
  explicit Scratch(DeviceStream* stream) : stream_(stream) {}
  ~Scratch() { trim(0); }
  Scratch(const Scratch&) = delete;
  Scratch& operator=(const Scratch&) = delete;

  // Returns a new, empty Scratch for memory of the same kind.
  Scratch another() const { return Scratch(stream_); }
  DeviceStream* stream() const { return stream_; }
  Device device() const { return stream_ ? stream_->device() : Device{}; }
  // Returns `bytes` bytes of uninitialized memory, aligned to 64 bytes and valid until the next call.
  Bytes get(size_t bytes) {
    // Memory that a transport still holds belongs to an abandoned transfer, which may go on using it.
    if (bytes > capacity_ || on_host_.use_count() > 1) {
      trim(0);
      const size_t rounded = (std::max<size_t>(bytes, 1) + 4095) / 4096 * 4096;
      if (!stream_) on_host_ = allocate_scratch(rounded);
      memory_ = stream_ ? device_runtime().allocate(rounded, stream_->handle()) : on_host_.get();
      if (!memory_) throw std::bad_alloc();
      capacity_ = rounded;
    }
    return {memory_, bytes};
  }
  size_t capacity() const { return capacity_; }
  // Frees the memory if it exceeds `keep` bytes, so that one large operation does not hold it for a communicator's
  // lifetime.
  void trim(size_t keep) {
    if (capacity_ <= keep) return;
    if (stream_ && std::uncaught_exceptions()) stream_->join_side_streams();
    if (stream_) device_runtime().release(memory_, stream_->handle());
    on_host_.reset();
    memory_ = nullptr;
    capacity_ = 0;
  }

 private:
  DeviceStream* const stream_ = nullptr;
  std::shared_ptr<std::byte> on_host_;
  std::byte* memory_ = nullptr;
  size_t capacity_ = 0;
};

}  // namespace pycoll

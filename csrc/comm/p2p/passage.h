// How the payloads of point-to-point messages leave and reach CUDA devices.
#pragma once
#include <optional>

#include "core/buffer.h"
#include "core/deadline.h"

namespace pycoll {

// Stages one message of a device array. A short payload passes through host memory whole, and a long one part by part.
class MessageStaging {
 public:
  static constexpr size_t kPart = 1 << 20;  // A part that passes through the host has at most so many bytes.

  struct Part {
    size_t bytes;
    const std::byte* pinned;  // null if the part is in the outbox
    size_t offset;            // in the outbox
  };

  virtual ~MessageStaging() = default;

  virtual bool sends_parts() const = 0;
  // Waits until the whole payload is in host memory.
  virtual ConstBytes sent() = 0;
  // Waits until the next part has been copied. There is none while earlier ones take all the room.
  virtual std::optional<Part> next_part() = 0;
  // Frees the oldest part, which has been sent. has_sent() is true once all parts are freed.
  virtual void release_part() = 0;
  virtual bool has_sent() const = 0;

  // Returns host memory for the whole payload, which goes to the device when the message is done.
  virtual Bytes received() = 0;
  // landing() returns host memory for the next part. Once that has arrived, land() copies it to byte `at` of the array.
  virtual Bytes landing(size_t bytes) = 0;
  virtual void land(size_t at) = 0;
};

// The device memory in which the ranks of a node leave parts for each other.
class Outboxes {
 public:
  virtual ~Outboxes() = default;
  // Copies a part to a host or device array, and waits for the copy. Returns false if this rank has not opened the
  // outboxes yet.
  virtual bool fetch(int peer, size_t offset, Buffer to, Deadline deadline) = 0;
};

}  // namespace pycoll

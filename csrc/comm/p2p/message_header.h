// The header of every point-to-point payload and control message. See docs/internals/wire.md.
#pragma once
#include <chrono>
#include <cstdint>

#include "core/bytes.h"
#include "core/signature.h"

namespace pycoll {

struct MessageHeader {
  // The kind of header. In the first two, the signature is the sender's, with a timestamp as its root. In the others
  // only `detail` counts.
  enum class Frame : uint16_t {
    message,          // The payload follows.
    request_to_send,  // The payload comes later.
    payload,          // The payload of the request with this sequence number follows.
    clear_to_send,    // The receiver asks for that payload.
    blocked,          // The sender waits for this request.
    credit,           // the total cost that the peer may send beyond its first window
    closing,          // The sender starts no more operations, and has seen this many of the receiver's messages.
    // A payload whose signature says `on_device` comes in parts, one payload after the other. `count` is their bytes.
    part,            // The bytes follow.
    part_in_outbox,  // They lie at this offset in the sender's outbox.
    part_taken,      // The receiver has copied the oldest of those.
  };

  uint32_t magic = 0x50434f4c;  // "PCOL"
  uint16_t version = 3;
  Frame frame = Frame::message;
  Signature signature;

  Bytes bytes() { return {reinterpret_cast<std::byte*>(this), sizeof *this}; }
  bool is_valid() const {
    return magic == MessageHeader{}.magic && version == MessageHeader{}.version && frame <= Frame::part_taken;
  }
  bool is_new_message() const { return frame <= Frame::request_to_send; }
};
static_assert(sizeof(MessageHeader) == 32);

// Returns the wall clock in units of 64 microseconds, on which hosts roughly agree. A timestamp is its lowest 32 bits.
inline int64_t message_clock() {
  using namespace std::chrono;
  return duration_cast<microseconds>(system_clock::now().time_since_epoch()).count() / 64;
}

}  // namespace pycoll

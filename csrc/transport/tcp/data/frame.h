// The header of each chunk of a message. Chunks travel over whichever connection is free, so each says where it
// belongs. See docs/internals/wire.md.
#pragma once
#include <cstddef>
#include <cstdint>

namespace pycoll::tcp {

struct Frame {
  static constexpr size_t kMost = 256 << 10;  // bytes of a chunk

  uint32_t message;              // its number between two ranks of a group, by traffic class and tag
  uint32_t bytes : 27;           // the length of this chunk
  uint32_t tag : 4;              // as Transport::set_tag()
  uint32_t again : 1;            // it has been sent before, over another connection
  uint64_t at;                   // the chunk's offset in the message
  uint64_t total : 48;           // bytes of the message
  uint64_t compressed : 16 = 0;  // the chunk's compressed length, or 0 if it is not compressed

  size_t payload() const { return compressed ? size_t(compressed) : size_t(bytes); }
};
static_assert(sizeof(Frame) == 24);

}  // namespace pycoll::tcp

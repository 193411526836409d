// codec/wire.h's header as the words that its checksum is made of; for the host, and for a device that fills it in.
#pragma once
#include <cstdint>

#include "kernels/values.h"

namespace pycoll::kernels {

// A wire's header. Its last word becomes the payload's checksum plus that of the header with 0 in that word.
struct Header {
  static constexpr uint32_t kWords = 8;
  uint32_t word[kWords];

  // Returns the payload's length.
  PYCOLL_ANYWHERE uint64_t bytes() const { return word[4] | uint64_t(word[5]) << 32; }
  PYCOLL_ANYWHERE void describe(uint64_t bytes, uint32_t parameter) {
    word[4] = uint32_t(bytes), word[5] = uint32_t(bytes >> 32), word[6] = parameter;
  }
};

}  // namespace pycoll::kernels

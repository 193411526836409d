// A message of the consensus as bytes, little-endian. See docs/wire.md.
#pragma once
#include <string>

#include "membership/consensus.h"

namespace pycoll::elastic {

std::string encode(const Message& message);
// Raises TransportError if these are no message between ranks 0 to size - 1.
Message decode(const std::string& bytes, int size);

}  // namespace pycoll::elastic

// A second base class for transports that may send from and receive into CUDA device memory.
#pragma once
#include <cstdint>
#include <memory>

#include "transport/transport.h"

namespace pycoll {

class DeviceMemory {
 public:
  // Whether the transport accepts device memory; all ranks agree. `claimed` means that every rank's library reports
  // support, which has not been tested yet.
  enum class State : uint8_t { refused, claimed, taken };

  // Device memory has a class of traffic of its own, so that what a failed trial leaves behind meets no other message.
  // Its segments travel whole and uncompressed, and need no confirmation, since nobody writes to them after a failure.
  static constexpr auto kDeviceTraffic = Traffic(kTraffics);
  static constexpr size_t kLongestSegment = 4 << 20;
  static constexpr int kAllTraffics = kTraffics + 1;

  virtual ~DeviceMemory() = default;
  State state = State::refused;
  std::shared_ptr<std::byte> trial_memory;  // It is kept, because freeing it waits for the whole device.
};

}  // namespace pycoll

// What a transport derives beside Transport that may send from the memory of CUDA devices and receive there.
#pragma once
#include <cstdint>
#include <memory>

#include "transport/transport.h"

namespace pycoll {

class DeviceMemory {
 public:
  // claimed: all ranks' libraries say that they take it, and nobody has tried. The same on all ranks.
  enum class State : uint8_t { refused, claimed, taken };

  // Such a transport has one more class of traffic, so that what a failed trial leaves behind meets no other message.
  static constexpr auto kTrialTraffic = Traffic(kTraffics);
  static constexpr int kAllTraffics = kTraffics + 1;

  virtual ~DeviceMemory() = default;
  State state = State::refused;
  std::shared_ptr<std::byte> trial_memory;  // It is kept, because freeing it waits for the whole device.
};

}  // namespace pycoll

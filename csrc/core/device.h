// Where memory is: on the host, or on a CUDA device.
#pragma once
#include <cstdint>
#include <string>

namespace pycoll {

struct Device {
  int16_t cuda = -1;  // the device's number, or -1 for host memory

  constexpr bool is_host() const { return cuda < 0; }
  constexpr bool operator==(const Device&) const = default;
};

inline std::string name_of(Device device) {
  return device.is_host() ? "host memory" : "CUDA device " + std::to_string(device.cuda);
}

}  // namespace pycoll

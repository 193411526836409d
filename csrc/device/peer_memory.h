// Device memory that all ranks of a node can reach: each allocates a part, which the others map.
#pragma once
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "core/device_runtime.h"
#include "device/descriptors.h"

namespace pycoll {

class PeerMemory {
 public:
  // How a part is shared: by a CUDA IPC handle or, where the driver refuses those, by a file descriptor.
  enum class SharingMethod { handle, file };
  static constexpr SharingMethod kWays[] = {SharingMethod::handle, SharingMethod::file};

  // Allocates this rank's part, filled with zeros.
  PeerMemory(Device device, size_t bytes, SharingMethod way = SharingMethod::handle);
  ~PeerMemory();
  PeerMemory(const PeerMemory&) = delete;
  PeerMemory& operator=(const PeerMemory&) = delete;

  Device device() const { return device_; }
  size_t bytes() const { return bytes_; }
  std::byte* own() const { return own_; }

  // Returns the kOfferBytes bytes that others need to open the part. Raises DeviceError if it cannot be shared.
  std::string offer();
  static constexpr size_t kOfferBytes = 2 * sizeof(uint64_t) + sizeof(DeviceRuntime::Handle);
  // Maps the parts of all ranks, given their offers in rank order. All ranks call it. Raises DeviceError on failure.
  void open(const std::vector<std::string>& offers);
  // Returns the address of each rank's part. It is empty before open() and after close().
  const std::vector<std::byte*>& parts() const { return parts_; }
  void close();
  // Frees this rank's part, once all others have closed it. Otherwise it stays until the process ends.
  void release();
  // Declares that all others have closed the part, so that the destructor frees it.
  void withdraw() { shared_ = false; }

 private:
  struct Offer;
  void open_files(const std::vector<Offer>& offers);

  const Device device_;
  const size_t bytes_;
  const SharingMethod way_;
  std::byte* own_ = nullptr;
  int descriptor_ = -1;                   // the part's descriptor, with SharingMethod::file
  std::optional<DescriptorInbox> inbox_;  // receives the descriptors of the other parts
  bool shared_ = false;                   // others may have it open
  std::vector<std::byte*> parts_, opened_;
};

}  // namespace pycoll

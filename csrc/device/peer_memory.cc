#include "device/peer_memory.h"

#include <unistd.h>

#include <cstring>

#include "core/device_stream.h"
#include "core/error.h"

namespace pycoll {
namespace {

constexpr double kEmptyWithin = 60;  // seconds that zeroing may take
constexpr double kPassing = 20;      // seconds that passing descriptors may take

}  // namespace

struct PeerMemory::Offer {
  int64_t process;
  uint64_t address;              // in that process, whose other threads may be ranks too
  DeviceRuntime::Handle handle;  // with SharingMethod::file, the name of the process's inbox

  void put(const InboxName& inbox) { std::memcpy(handle.data(), &inbox, sizeof inbox); }
  InboxName inbox() const {
    InboxName name;
    std::memcpy(&name, handle.data(), sizeof name);
    return name;
  }
};

PeerMemory::PeerMemory(Device device, size_t bytes, SharingMethod way) : device_(device), bytes_(bytes), way_(way) {
  const OnDevice on(device);
  if (way == SharingMethod::file) {
    const DeviceRuntime::File file = device_runtime().allocate_file(bytes);
    own_ = file.memory, descriptor_ = file.descriptor;
  } else {
    own_ = device_runtime().allocate_shared(bytes);
  }
  DeviceStream stream(device);
  device_runtime().fill(own_, std::byte{0}, bytes, stream.handle());
  stream.synchronize(Deadline::after(kEmptyWithin), "empty");
}

PeerMemory::~PeerMemory() {
  close();
  if (!shared_) release();
}

void PeerMemory::release() {
  if (!own_) return;
  const OnDevice on(device_, std::nothrow);
  if (way_ == SharingMethod::file) {
    device_runtime().unmap_file(own_, bytes_);
    ::close(descriptor_);
  } else {
    device_runtime().release_shared(own_);
  }
  own_ = nullptr;
}

std::string PeerMemory::offer() {
  static_assert(sizeof(Offer) == kOfferBytes);
  const OnDevice on(device_);
  Offer offer{getpid(), reinterpret_cast<uint64_t>(own_), {}};
  if (way_ == SharingMethod::file) {
    offer.put(inbox_.emplace().name());
  } else {
    shared_ = true;  // Only handles need this, since a file's memory stays while it is mapped.
    offer.handle = device_runtime().share(own_);
  }
  return {reinterpret_cast<const char*>(&offer), sizeof offer};
}

void PeerMemory::open(const std::vector<std::string>& offers) {
  const OnDevice on(device_);
  std::vector<Offer> all(offers.size());
  for (size_t rank = 0; rank < offers.size(); ++rank) {
    PYCOLL_CHECK_AS(DeviceError, offers[rank].size() == sizeof(Offer), "got an offer of ", offers[rank].size(),
                    " bytes, wanted ", sizeof(Offer));
    std::memcpy(&all[rank], offers[rank].data(), sizeof(Offer));
  }
  if (way_ == SharingMethod::file) open_files(all);
  std::vector<std::byte*> parts;
  auto opened = opened_.begin();
  for (const Offer& offer : all) {
    if (offer.process == getpid()) {
      parts.push_back(reinterpret_cast<std::byte*>(offer.address));
    } else if (way_ == SharingMethod::file) {
      parts.push_back(*opened++);
    } else {
      opened_.push_back(device_runtime().open(offer.handle));
      parts.push_back(opened_.back());
    }
  }
  parts_ = std::move(parts);
}

// Maps the parts of other processes, in rank order.
void PeerMemory::open_files(const std::vector<Offer>& offers) {
  std::vector<InboxName> others;
  for (const Offer& offer : offers)
    if (offer.process != getpid()) others.push_back(offer.inbox());
  const std::vector<int> files = inbox_->exchange(others, descriptor_, Deadline::after(kPassing));
  std::string failed;
  for (const int file : files) {
    try {
      if (failed.empty()) opened_.push_back(device_runtime().map_file(file, bytes_));
    } catch (const DeviceError& error) {
      failed = error.what();
    }
    ::close(file);
  }
  PYCOLL_CHECK_AS(DeviceError, failed.empty(), failed);
}

void PeerMemory::close() {
  parts_.clear();
  if (opened_.empty()) return;
  const OnDevice on(device_, std::nothrow);
  for (std::byte* const memory : opened_)
    way_ == SharingMethod::file ? device_runtime().unmap_file(memory, bytes_) : device_runtime().close(memory);
  opened_.clear();
}

}  // namespace pycoll

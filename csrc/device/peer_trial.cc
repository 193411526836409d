#include "device/peer_trial.h"

#include <utility>

#include "core/error.h"
#include "device/trial.h"

namespace pycoll {
namespace {

constexpr size_t kTrialSlot = 16 << 10;  // several pages
constexpr std::string_view kPeerTrialName = "a trial of access to other GPUs (PYCOLL_CUDA_DIRECT=0 leaves it out)";

}  // namespace

size_t PeerTrial::bytes_for(size_t ranks) {
  return 3 * ranks * kTrialSlot;
}

PeerTrial::PeerTrial(const PeerMemory& memory, std::vector<int> names, int rank, Deadline deadline)
    : memory_(memory), names_(std::move(names)), rank_(size_t(rank)), deadline_(deadline) {}

std::byte* PeerTrial::slot(size_t owner, Area area, size_t peer) const {
  return memory_.parts().at(owner) + (size_t(area) * names_.size() + peer) * kTrialSlot;
}

void PeerTrial::prepare() {
  const OnDevice on(memory_.device());
  DeviceStream stream(memory_.device());
  Pattern all;
  for (size_t peer = 0; peer < names_.size(); ++peer) {
    const Pattern one = pattern_of(factor(rank_, peer), kTrialSlot);
    all.insert(all.end(), one.begin(), one.end());
  }
  upload(slot(rank_, shown, 0), all, stream, deadline_);
}

// Kernels do the copies, as in collectives. The driver might route a memcpy through the host where peer access fails.
void PeerTrial::transfer() {
  const OnDevice on(memory_.device());
  DeviceStream stream(memory_.device());
  for (size_t peer = 0; peer < names_.size(); ++peer) {
    const DeviceCopy copies[] = {{slot(peer, written, rank_), slot(rank_, shown, peer), kTrialSlot},
                                 {slot(rank_, read, peer), slot(peer, shown, rank_), kTrialSlot}};
    device_runtime().copy_with_peers({}, copies, stream.handle());
  }
  stream.synchronize(deadline_, kPeerTrialName);
}

void PeerTrial::verify() {
  const OnDevice on(memory_.device());
  DeviceStream stream(memory_.device());
  const size_t bytes = bytes_for(names_.size());
  const Pattern found = download(memory_.own(), bytes, stream, deadline_);
  device_runtime().fill(memory_.own(), std::byte{0}, bytes, stream.handle());
  stream.synchronize(deadline_, kPeerTrialName);
  for (size_t peer = 0; peer < names_.size(); ++peer) {
    const Pattern wanted = pattern_of(factor(peer, rank_), kTrialSlot);
    const auto is_right = [&](Area area) {
      const size_t first = size_t(slot(rank_, area, peer) - memory_.own()) / sizeof(uint32_t);
      return std::ranges::equal(wanted, std::span(found).subspan(first, wanted.size()));
    };
    PYCOLL_CHECK_AS(DeviceError, is_right(read), "its GPU read wrong data from that of rank ", names_[peer]);
    PYCOLL_CHECK_AS(DeviceError, is_right(written), "its GPU did not get what that of rank ", names_[peer], " wrote");
  }
}

}  // namespace pycoll

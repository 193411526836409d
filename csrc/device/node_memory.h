// The buffers that a node's GPUs share: one part per rank, which the others read and write in place. A part is the
// device's own memory, or pinned memory of the host where some device does not reach another's. In pinned memory, a
// rank's own chunk of an array stays on its device, so that two GPUs each write and read the array once. A rank then
// pins 17 MiB for each GPU of its node.
#pragma once
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "core/deadline.h"
#include "device/peer_memory.h"
#include "device/watch.h"
#include "transport/shm/segment.h"
#include "transport/transport.h"

namespace pycoll {

class Net;
class Trial;

class NodeMemory {
 public:
  static constexpr size_t kHalfStage = 256 << 10;  // A rank's stage for short arrays has two halves.

  // Creates the buffers for this rank's `device`. All ranks of the node call it, with no earlier operation pending.
  NodeMemory(Transport& node, Device device, Deadline deadline);
  ~NodeMemory();
  NodeMemory(const NodeMemory&) = delete;
  NodeMemory& operator=(const NodeMemory&) = delete;

  DeviceMeeting meeting(Deadline deadline) const;
  // Returns a rank's stage or inbox, at the address by which this rank's kernels reach it.
  std::byte* stage(int rank) const;
  std::byte* inbox(int rank) const;
  // Returns the buffer for messages from rank `from` to rank `to`. It is empty without peer access.
  Bytes outbox(int from, int to) const;
  Device device() const { return tickets_.device(); }
  // Whether stages and inboxes are in host memory, so that DevicePipeline::own is a separate buffer on the device.
  bool is_in_host() const { return !own_; }
  std::byte* own_inbox() const { return local_ ? local_->own() : inbox(rank_); }
  // Whether some ranks share a device on which only one of them runs at a time.
  bool takes_turns() const { return takes_turns_; }
  // Ends the waits of this rank's kernels. gave_up() says whether any rank's kernel has timed out by itself.
  void give_up();
  bool gave_up() const;

 private:
  struct LivenessFlags;  // a rank's flags, in a page of host memory
  LivenessFlags& life(int rank) const;
  void reach_peers(Net& net, Device device);
  bool open_parts(Net& net, Trial& trial, Device device, PeerMemory::SharingMethod way);
  void divide_devices(Transport& node, Device device, Deadline deadline);

  const int rank_, ranks_;
  uint32_t blocks_ = 1;  // thread blocks of a kernel that waits for others
  bool takes_turns_ = false;
  std::unique_ptr<PeerMemory> own_;    // null if the parts are in host memory
  std::unique_ptr<PeerMemory> local_;  // DevicePipeline::own, if the parts are in host memory
  PeerMemory tickets_;                 // counters that only this rank's kernels use
  std::shared_ptr<Segment> host_;
  std::byte* mapped_ = nullptr;  // the device address of host_
  std::vector<std::byte*> parts_;
};

// A communicator's NodeMemory for each combination of devices that its ranks have used.
class NodeMemories final : public DeviceWait {
 public:
  // Returns the memory for `devices`, which has every rank's device, and creates it on first use.
  NodeMemory& of(const std::vector<Device>& devices, Transport& node, Deadline deadline);
  // Returns the first memory that was created, which point-to-point messages use, or null.
  NodeMemory* first();
  // Frees all memories. No kernel of this rank may still run.
  void clear();
  void check_health() override;
  void abort() override;

 private:
  std::mutex mutex_;
  std::map<std::vector<int>, std::unique_ptr<NodeMemory>> all_;  // by the numbers of their devices
  NodeMemory* first_ = nullptr;
};

}  // namespace pycoll

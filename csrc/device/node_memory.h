// What the devices of a node's ranks have in common for their operations: of each rank a part that the others read and
// write where it is. It is the device's own memory, or pinned memory of the host where some device does not reach
// another's. In pinned memory, a rank's own chunk of an array stays on its device, so that two GPUs each write and read
// the array once. A rank then pins 17 MiB for each GPU of its node.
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
  static constexpr size_t kHalfStage = 256 << 10;  // of the two that a rank shows short arrays in

  // Made by all ranks of the node together, with none left over of an earlier operation. device: this rank's.
  NodeMemory(Transport& node, Device device, Deadline deadline);
  ~NodeMemory();
  NodeMemory(const NodeMemory&) = delete;
  NodeMemory& operator=(const NodeMemory&) = delete;

  DeviceMeeting meeting(Deadline deadline) const;
  // Of any rank, where this one's kernels reach them.
  std::byte* stage(int rank) const;
  std::byte* inbox(int rank) const;
  // Where rank `from` puts the parts of its messages for rank `to`. Empty if the devices do not reach each other.
  Bytes outbox(int from, int to) const;
  Device device() const { return tickets_.device(); }
  // Whether stages and inboxes are host memory, and DevicePipeline::own.
  bool is_in_host() const { return !own_; }
  std::byte* own_inbox() const { return local_ ? local_->own() : inbox(rank_); }
  // Whether some ranks share a device on which only one of them runs at a time.
  bool takes_turns() const { return takes_turns_; }
  // This rank's kernels wait for nobody any more; whether one of them has decided that by itself, or been told.
  void give_up();
  bool gave_up() const;

 private:
  struct Life;  // a page of the host's memory for each rank
  Life& life(int rank) const;
  void reach_peers(Net& net, Device device);
  bool open_parts(Net& net, Trial& trial, Device device, PeerMemory::Way way);
  void divide_devices(Transport& node, Device device, Deadline deadline);

  const int rank_, ranks_;
  uint32_t blocks_ = 1;  // of a kernel that waits for others
  bool takes_turns_ = false;
  std::unique_ptr<PeerMemory> own_;    // null: parts are the host's
  std::unique_ptr<PeerMemory> local_;  // DevicePipeline::own, where they are
  PeerMemory tickets_;                 // of this rank's kernels alone
  std::shared_ptr<Segment> host_;
  std::byte* mapped_ = nullptr;  // host_, where kernels find it
  std::vector<std::byte*> parts_;
};

// Of one communicator, whose ranks may have arrays on other devices today than yesterday.
class NodeMemories final : public DeviceWait {
 public:
  // devices: of all ranks, who have told each other.
  NodeMemory& of(const std::vector<Device>& devices, Transport& node, Deadline deadline);
  // The first that was made, which messages use; null before that.
  NodeMemory* first();
  // Frees all. No kernel of this rank may be left.
  void clear();
  void look() override;
  void abort() override;

 private:
  std::mutex mutex_;
  std::map<std::vector<int>, std::unique_ptr<NodeMemory>> all_;  // by the numbers of their devices
  NodeMemory* first_ = nullptr;
};

}  // namespace pycoll

// The MPI tags of a group's messages. Inbox numbers never repeat, but MPI promises only 32,767 tags. So an inbox has
// the tags of a slot, its number modulo the count of slots, and a process has one open inbox in a slot at most.
#pragma once
#include <algorithm>
#include <cstdint>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "transport/device_memory.h"
#include "transport/link.h"

namespace pycoll {

// Maps inboxes to MPI tags. Every call that concerns open inboxes or sends needs the link's mutex.
class MpiTags {
 public:
  // Divides the tags up to `highest` into slots. That is MPI_TAG_UB, which is the same on all ranks.
  explicit MpiTags(int highest = 32767)
      : per_slot_(highest / kPerWideSlot > kLeastWideSlots ? kPerWideSlot : kPerSlot),
        slots_(uint32_t(std::min(highest / per_slot_ - 1, kMostSlots))) {}

  // Returns the value for Transport::tags(). Where MPI has few tags, they are kept for groups, and collectives do not
  // overlap.
  uint32_t of_collectives() const { return per_slot_ == kPerWideSlot ? kTags : 1; }
  // Returns the MPI tag of a traffic class; the lowest tags are the link's. `of_collective` is Transport::tag_of().
  int tag(uint32_t inbox, Traffic traffic, uint32_t of_collective = 0) const {
    const int offset = of_collective ? kOfTraffics + 2 * int(of_collective - 1) : int(traffic);
    return per_slot_ * int(slot_of(inbox) + 1) + offset;
  }
  // Returns the MPI tag of confirmations, which only collectives and point-to-point messages use.
  int confirmation_tag(uint32_t inbox, Traffic traffic, uint32_t of_collective = 0) const {
    return tag(inbox, traffic, of_collective) + (of_collective ? 1 : DeviceMemory::kAllTraffics);
  }
  // Returns the MPI tag of a receiver's "ready" answers. Unlike all others, they come from the owner of the inbox.
  int ready_tag(uint32_t inbox) const { return group_tag(slot_of(inbox)) - 1; }
  // Returns a tag reserved for MPI_Comm_create_group, whose messages Open MPI sends under the caller's tag.
  int group_tag(uint32_t hash) const { return per_slot_ * int(hash % slots_ + 2) - 1; }
  // Whether messages for an earlier inbox may still arrive under these tags.
  bool is_reused(uint32_t inbox) const { return inbox > slots_; }

  uint32_t slots() const { return slots_; }
  bool is_full() const { return open_.size() == slots_; }
  // Claims the inbox's slot. Returns false if it is taken.
  bool open(uint32_t inbox) { return open_.insert(slot_of(inbox)).second; }
  void close(uint32_t inbox) { open_.erase(slot_of(inbox)); }

  // Registers a send, and must precede each one. Returns false once this process has sent to a later inbox in that
  // slot: the receiver has closed the group, and would take the message for one of the later group.
  bool begin_send(const LinkAddress& receiver) {
    if (newest_.empty() && !is_reused(receiver.inbox)) return true;
    std::vector<uint32_t>& newest = newest_[receiver.rank];
    const size_t slot = slot_of(receiver.inbox);
    if (newest.size() <= slot) newest.resize(slot + 1);
    newest[slot] = std::max(newest[slot], receiver.inbox);
    return newest[slot] == receiver.inbox;
  }

 private:
  static constexpr int kOfTraffics = DeviceMemory::kAllTraffics + 2, kPerSlot = kOfTraffics + 2;
  static constexpr int kPerWideSlot = kPerSlot + 2 * int(kTags - 1), kLeastWideSlots = 4096;
  // The limit on slots bounds newest_. Each group maps a segment, and by default Linux allows a process fewer mappings.
  static constexpr int kMostSlots = 1 << 16;

  uint32_t slot_of(uint32_t inbox) const { return (inbox - 1) % slots_; }

  int per_slot_;
  uint32_t slots_;
  std::unordered_set<uint32_t> open_;
  std::unordered_map<int, std::vector<uint32_t>> newest_;  // the last inbox sent to, by rank and slot
};

}  // namespace pycoll

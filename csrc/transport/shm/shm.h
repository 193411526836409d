// Transport through memory that the ranks of a node share; with Segment::local(), between threads of one process.
#pragma once
#include <deque>
#include <memory>
#include <vector>

#include "transport/shared_memory.h"
#include "transport/shm/channel.h"
#include "transport/shm/combining_tree.h"
#include "transport/shm/control_block.h"
#include "transport/shm/doorbell.h"
#include "transport/shm/layout.h"
#include "transport/shm/pace.h"
#include "transport/shm/probe.h"
#include "transport/shm/segment.h"
#include "transport/transport.h"

namespace pycoll {

namespace shm {

inline constexpr size_t kProbedBytes = 32 << 10;  // what a probe copies with each kind of store

// Bits of Arrival::can, a rank's capabilities.
inline constexpr uint8_t kReadsPrivate = 1;  // it can read all its peers' memory
inline constexpr uint8_t kIsReached = 2;     // heavy fences reach it

// Bits of Arrival::chosen: rank 0's choices, which all ranks follow from this barrier on.
inline constexpr uint8_t kProbe = 1;         // all probe now
inline constexpr uint8_t kStreams = 2;       // into bounce buffers by streaming stores
inline constexpr uint8_t kSingleCopy = 4;    // the user wants large private arrays to be read where they are
inline constexpr uint8_t kNoSingleCopy = 8;  // the user forbids that

}  // namespace shm

class ShmTransport final : public Transport, public SharedMemory {
 public:
  // Returns a segment's size. `overflow` is a rank's room for messages to busy neighbours, in multi-node groups only.
  static size_t segment_bytes(int size, bool has_other_nodes = false, size_t overflow = 0) {
    const size_t more = kHostBufferBytes + size_t(size) * overflow;
    return shm::SegmentLayout(size).bytes + (has_other_nodes && size > 1 ? more : 0);
  }
  // Opens a zeroed segment of segment_bytes(size) bytes. `members` are in rank order, and run on `cores` cores in all.
  ShmTransport(std::shared_ptr<Segment> segment, int rank, std::vector<Member> members, int cores);

  std::string name() const override { return "shm"; }
  uint32_t tags() const override { return kTags; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
  bool has_room(int peer, size_t bytes) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  std::vector<int> senders() override;
  void wait(Ticket ticket, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  void progress() override;
  bool has_moved() override;
  void abandon() override;
  Peers& peers() override { return control_; }
  Wakeup* wakeup() override { return &control_; }
  // Runs three barriers: to publish each rank's memory, to test whether it can be read, and to probe the machine.
  std::string warm_up(Deadline deadline) override;

  SharedMemory* shared() override { return this; }
  // Waits for all ranks, and probes the machine if rank 0 asked for it.
  void barrier(Deadline deadline) override;
  bool first_barrier(Deadline deadline, const std::function<void()>& complete) override;
  size_t allocate(size_t bytes) override;
  std::byte* bounce(int peer, size_t place) override {
    if (many_ && place >= kShortPlace) return short_place(peer, place);
    return bounce_ + size_t(peer) * bounce_stride_ + place;
  }
  std::byte* common(size_t place) override { return bounce(size(), place); }
  size_t bounce_bytes() const override { return many_ && crowded_ ? kCrowdedBlock : shm::kAllocationMost; }
  Bytes host_buffer() override;
  bool release_buffers() override;
  void set_throttled() { control_.set_throttled(); }
  // Returns larger blocks where ranks share cores, since each barrier then costs a context switch.
  size_t block_bytes() const override { return crowded_ ? kCrowdedBlock : SharedMemory::block_bytes(); }
  int reducers(size_t bytes, int ranks) const override;
  Stores bounce_stores() const override { return chosen_ & shm::kStreams ? Stores::streaming : Stores::ordinary; }
  bool offers(ConstBytes array, bool exchanged) const override;
  void read(int peer, Bytes to, uint64_t from) override;
  // Lets rank 0 ask for a probe at the next barrier, if one is due.
  void allow_probe(size_t moved = 0) override;

 private:
  static constexpr size_t kCrowdedBlock = 256 << 10;
  static constexpr size_t kShortPlace = shm::kBounceBytes;  // the first offset outside the long ring

  struct Transfer {
    std::byte* data;
    size_t bytes, done;
    int peer;
    bool begun, complete;
    bool followed;  // Another message follows at once, and both are published together.
    bool offered;   // It is offered for reading in place, and the receiver has not answered yet.
    uint32_t tag;
  };
  // A message that had no receive, and was in the way of one with another tag.
  struct Unexpected {
    Ticket ticket;
    std::unique_ptr<std::byte[]> memory;
  };
  struct Queue {
    std::deque<Ticket> tickets;
    shm::Channel channel;
    int peer;
    Traffic traffic;
    bool sending;
    bool quiet = false;       // In large groups: nothing is pending, and the doorbell will signal new data.
    Queue** lease = nullptr;  // In large groups: its entry in `holders_`, if it has a pooled ring.
    // The ring that takes point-to-point messages for a busy receiver, until it has read them all. The sender writes to
    // `channel` only while this is empty, so whatever `channel` holds is older.
    std::optional<shm::Channel> overflow = {};
    bool overflows = false;
    double stalled_since = 0;  // 0 if the sender's last attempt made progress
    std::vector<Unexpected> unexpected = {};

    shm::Channel& to_read() { return overflow && overflow->has_bytes() && !channel.has_bytes() ? *overflow : channel; }
  };

  void pass_barrier(Deadline deadline, const std::function<void()>& complete, Peers::Awaited awaited);
  void arrive(Arrivals arrivals, const std::function<void()>& complete);
  void barrier_of_few(Arrivals arrivals, Deadline deadline);
  void barrier_of_many(Arrivals arrivals, Deadline deadline);
  std::vector<int> late(Arrivals arrivals) const;
  std::byte* short_place(int peer, size_t place) const;

  void learn_abilities(Arrivals arrivals);
  void probe_reading();
  std::vector<int> probed_peers() const;
  void probe(Deadline deadline);
  void read_environment();
  void choose(ProbeMeasurements found);
  void take_findings(Deadline deadline);
  uint8_t choices() const;
  void barrier_with(int peer, Deadline deadline);
  float flag_ns(int peer, Deadline deadline);
  double exchange(int peer, Stores stores, size_t place, Deadline deadline);
  bool try_read(int peer, Bytes to, uint64_t from) const;
  Ticket new_ticket(const Transfer& transfer);
  Ticket post(int peer, Traffic traffic, bool sending, ConstBytes bytes, bool followed);
  static size_t channel_of(int peer, Traffic traffic) { return size_t(peer * kTraffics + int(traffic)); }
  Queue& queue_of(int peer, Traffic traffic, bool sending) {
    std::unique_ptr<Queue>& queue = queues_[channel_of(peer, traffic) * 2 + sending];
    if (!queue) queue = make_queue(peer, traffic, sending);
    return *queue;
  }
  std::unique_ptr<Queue> make_queue(int peer, Traffic traffic, bool sending) const;
  shm::Doorbell doorbell(int rank) const;
  void answer_doorbell();
  void lend_ring(Queue& queue);
  void take_ring_back(Queue& queue);
  void notify(const Queue& queue);
  bool push(Queue& queue);
  bool write(Queue& queue, shm::Channel& to);
  Bytes overflow_ring(int from, int to) const;
  bool pull(Queue& queue);
  void bring_forward(Queue& queue, const shm::Channel::Head& head);
  bool take_unexpected(Queue& queue, Ticket ticket);
  void check_length(const Transfer& transfer, uint64_t bytes) const;
  bool take_offer(Queue& queue, Bytes to, uint64_t from);

  std::shared_ptr<Segment> segment_;
  const shm::SegmentLayout layout_;
  ControlBlock control_;
  shm::CombiningTree tree_;
  shm::ProbeFlags* probe_flags_;
  std::byte* bounce_;
  const bool crowded_;  // more ranks than cores
  const bool many_;     // more than kFewRanks
  const size_t bounce_stride_;
  uint8_t chosen_ = 0;
  bool asking_ = false;
  bool is_suspended_ = false;  // This rank has arrived at the last barrier, and has yet to wait for the others.
  uint64_t long_allocations_ = 0;
  int forced_stores_ = -1, forced_single_copy_ = -1;  // by the user: 0 or 1
  ProbeMeasurements findings_;                        // Only rank 0 has them; the others know just its choices.
  ProbeSchedule pace_;                                // the schedule of probes
  uint32_t probes_ = 0;
  std::vector<uint64_t> probed_array_;  // private memory that probes copy; begins with its address
  bool probed_ = false, reads_private_ = false, all_read_private_ = false;
  std::vector<uint64_t> moved_;  // bytes of long messages, to and from each peer
  uint64_t moved_before_ = 0;    // their sum at the last has_moved()
  std::shared_ptr<std::byte> host_buffer_;
  std::deque<Transfer> transfers_;
  std::vector<Ticket> free_;
  std::vector<std::unique_ptr<Queue>> queues_;  // [peer][traffic class][sending], made on first use
  std::vector<Queue*> active_;                  // those with tickets, unless they are quiet
  std::array<std::array<std::deque<Queue*>, 2>, kTraffics>
      holders_;  // the user of each pooled ring, or null if it is free
};

}  // namespace pycoll

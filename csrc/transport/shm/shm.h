// Transport through memory that the ranks of a node share; with Segment::local(), between threads of one process.
//
// The segment holds, in this order: the control block; two arrivals a rank; the flags of probes; a bounce buffer a
// rank; then for every ordered pair of ranks and each traffic class a channel. Pages never touched cost
// nothing.
#pragma once
#include <deque>
#include <vector>

#include "transport/shared_memory.h"
#include "transport/shm/channel.h"
#include "transport/shm/control_block.h"
#include "transport/shm/pace.h"
#include "transport/shm/probe.h"
#include "transport/shm/segment.h"
#include "transport/transport.h"

namespace pycoll {

namespace shm {

// A bounce buffer is a ring: what is written next was read so long ago that no second-level cache holds it. Writing
// lines that the reader still has takes twice as long.
inline constexpr size_t kBounceBytes = 2 << 20;
// Of three allocations in turn (one of them a probe's, which has no barrier of its own) none reaches into another.
inline constexpr size_t kAllocationMost = kBounceBytes / 4;
// Short inputs have a small ring behind that one: in the long one, thousands of calls would each touch a new page.
inline constexpr size_t kShortMost = 4 << 10, kShortRing = 32 << 10, kBounceStride = kBounceBytes + kShortRing;

inline constexpr size_t kProbedBytes = 32 << 10;  // in each way that a probe tries

// Bits of Arrival::can: what a rank has found.
inline constexpr uint8_t kReadsPrivate = 1;  // it can read all its peers' memory
inline constexpr uint8_t kIsReached = 2;     // heavy fences reach it

// Bits of Arrival::chosen: of rank 0, what all go by from this barrier on.
inline constexpr uint8_t kProbe = 1;         // all probe now
inline constexpr uint8_t kStreams = 2;       // into bounce buffers by streaming stores
inline constexpr uint8_t kSingleCopy = 4;    // the user wants large private arrays to be read where they are
inline constexpr uint8_t kNoSingleCopy = 8;  // the user wants none to be

// Flags of a probe, a rank's two: from rank 0 to it, and back.
struct ProbeFlags {
  alignas(kLine) std::atomic<uint32_t> there;
  alignas(kLine) std::atomic<uint32_t> back;
  std::atomic<bool> farthest;    // written by rank 0: this one is
  std::atomic<uint32_t> chosen;  // of rank 0: how many probes there were, and behind it what it chose after the last
  std::atomic<uint64_t> memory;  // address of a word in the rank's private memory that holds this address
};

}  // namespace shm

class ShmTransport final : public Transport, public SharedMemory {
 public:
  static size_t segment_bytes(int size);
  // The segment is zeroed and segment_bytes(size) long; members are in rank order; `cores` is what all of them run on.
  ShmTransport(std::shared_ptr<Segment> segment, int rank, std::vector<Member> members, int cores);

  std::string name() const override { return "shm"; }
  Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) override;
  Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) override;
  bool has_room(int peer, size_t bytes) override;
  Ticket post_recv(int peer, Bytes bytes, Traffic traffic) override;
  void wait(Ticket ticket, Deadline deadline) override;
  bool test(Ticket ticket) override;
  void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) override;
  void abandon() override;
  Peers& peers() override { return control_; }
  Wakeup* wakeup() override { return &control_; }
  // Three barriers: the first shows where each rank's memory is, the second whether it can be read, the third what it
  // is like.
  std::string warm_up(Deadline deadline) override;

  SharedMemory* shared() override { return this; }
  // Probes the machine if rank 0 asked for it.
  void barrier(Deadline deadline) override;
  size_t allocate(size_t bytes) override;
  std::byte* bounce(int peer, size_t place) override { return bounce_ + size_t(peer) * shm::kBounceStride + place; }
  size_t bounce_bytes() const override { return shm::kAllocationMost; }
  // Where ranks share cores each barrier takes a switch from one to another.
  size_t block_bytes() const override { return crowded_ ? 256 << 10 : SharedMemory::block_bytes(); }
  Stores bounce_stores() const override { return chosen_ & shm::kStreams ? Stores::streaming : Stores::ordinary; }
  bool offers(ConstBytes array, bool exchanged) const override;
  void read(int peer, Bytes to, uint64_t from) override;
  // Rank 0 then asks for a probe at the next barrier, if one is due.
  void allow_probe(size_t moved = 0) override;
  void note_access(int, size_t bytes) override { account(bytes); }

 private:
  struct Transfer {
    std::byte* data;
    size_t bytes, done;
    int peer;
    bool begun, complete;
    bool followed;  // by another at once, with which the receiver gets to see it
    bool offered;   // to be read where it lies, and the receiver has not answered yet
  };
  struct Queue {
    std::deque<Ticket> tickets;
    shm::Channel channel;
    int peer;
    Traffic traffic;
    bool sending;
  };

  void learn_abilities(Arrivals arrivals);
  void probe_reading();
  void probe(Deadline deadline);
  void read_environment();
  void choose(Findings found);
  void take_findings(Deadline deadline);
  uint8_t choices() const;
  void barrier_with(int peer, Deadline deadline);
  float flag_ns(int peer, Deadline deadline);
  double exchange(int peer, Stores stores, size_t place, Deadline deadline);
  bool try_read(int peer, Bytes to, uint64_t from) const;
  Ticket post(int peer, Traffic traffic, bool sending, ConstBytes bytes, bool followed);
  Queue& queue_of(int peer, Traffic traffic, bool sending) {
    return queues_[size_t((peer * kTraffics + int(traffic)) * 2 + sending)];
  }
  void progress();
  void notify(const Queue& queue);
  bool push(Queue& queue);
  bool pull(Queue& queue);
  bool take_offer(Queue& queue, Bytes to, uint64_t from);
  shm::Channel channel(int from, int to, Traffic traffic) const;

  std::shared_ptr<Segment> segment_;
  ControlBlock control_;
  shm::ProbeFlags* probe_flags_;
  std::byte* bounce_;
  const bool crowded_;  // more ranks than cores
  uint8_t chosen_ = 0;
  bool asking_ = false;
  int forced_stores_ = -1, forced_single_copy_ = -1;  // by the user: 0 or 1
  Findings findings_;  // of rank 0; on others, what it found is known by its choices alone
  Pace pace_;          // of probes
  uint32_t probes_ = 0;
  std::vector<uint64_t> probed_array_;  // private memory that probes copy; begins with its address
  bool probed_ = false, reads_private_ = false, all_read_private_ = false;
  std::vector<uint64_t> moved_;  // bytes of long messages, to and from each peer
  std::deque<Transfer> transfers_;
  std::vector<Ticket> free_;
  std::vector<Queue> queues_;   // [peer][traffic class][sending]
  std::vector<size_t> active_;  // indices of queues with tickets
};

}  // namespace pycoll

// Memory common to all ranks of a transport.
#pragma once
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>

#include "core/bytes.h"
#include "core/copy.h"
#include "core/deadline.h"
#include "core/signature.h"

namespace pycoll {

// The record that a rank publishes when it enters an operation: a flag and a small payload in one cache line.
struct alignas(64) Arrival {
  // These three belong to the transport.
  std::atomic<uint32_t> barrier;
  uint8_t can, chosen;
  std::atomic<bool> waits;  // The rank has been waiting for others for a while.
  // These belong to the algorithm, which writes them before a barrier and reads them after it.
  Signature signature;
  std::byte payload[32];
};
static_assert(sizeof(Arrival) == 64);

// The arrivals of one barrier, by rank, interleaved with those of the next barrier.
class Arrivals {
 public:
  explicit Arrivals(Arrival* first) : first_(first) {}
  Arrival& operator[](int rank) const { return first_[2 * rank]; }

 private:
  Arrival* first_;
};

class SharedMemory {
 public:
  virtual ~SharedMemory() = default;

  // Returns when every rank has called it; memory written before is visible after.
  virtual void barrier(Deadline deadline) = 0;
  // Runs the first barrier of an operation; call it again after a Suspension. Where has_common(), it returns true if
  // all ranks show the same signature. Then the rank that came last has called `complete`, if there is one, before any
  // went on.
  virtual bool first_barrier(Deadline deadline, const std::function<void()>& complete) {
    return (void)complete, barrier(deadline), true;
  }
  // Returns the world rank that reached the last barrier last, or -1 if this rank did.
  int last_to_come() const { return last_to_come_; }
  // Returns the arrivals of the next barrier.
  Arrivals arrivals() const { return arrivals_of(barriers_ + 1); }

  // Reserves `bytes` in this rank's bounce buffer, which its peers can read, and returns an offset that is the same on
  // all ranks. All must allocate alike, at most once between two barriers, and at most bounce_bytes(). The owner writes
  // there before the next barrier, and all may read until the one after.
  virtual size_t allocate(size_t bytes) = 0;
  virtual std::byte* bounce(int peer, size_t place) = 0;
  virtual size_t bounce_bytes() const = 0;
  // Whether there is a common buffer, as in large groups. It has the same offsets and any rank may write to it, so a
  // result that all need is read in one piece.
  bool has_common() const { return has_common_; }
  virtual std::byte* common(size_t place) { return (void)place, nullptr; }
  // The size of the buffer shared by a node's ranks and the network in a multi-node group. Only used pages cost memory.
  static constexpr size_t kHostBufferBytes = 32 << 20;
  virtual Bytes host_buffer() { return {}; }
  // Frees the pages of this rank's bounce buffer and of the host's, between two operations. False if a peer may still
  // be reading them.
  virtual bool release_buffers() { return true; }
  // Returns how many of `ranks` ranks should share the work of summing `bytes` from each.
  virtual int reducers(size_t bytes, int ranks) const { return (void)bytes, ranks; }
  // Returns the best number of bytes of an array to publish at once.
  virtual size_t block_bytes() const { return 64 << 10; }
  // Returns the allocator's position, which take_back() restores after ranks have allocated differently.
  size_t allocated() const { return allocated_; }
  void take_back(size_t allocated) { allocated_ = allocated; }
  // Returns the kind of store that gets data through a bounce buffer to a peer fastest.
  virtual Stores bounce_stores() const { return Stores::ordinary; }

  // Whether peers can read() this rank's array, and that is faster than a bounce buffer or the user wants it.
  // `exchanged` means that each byte has one reader, who only copies it, while this rank has as much to copy.
  virtual bool offers(ConstBytes array, bool exchanged) const { return (void)array, (void)exchanged, false; }
  // Copies from `from`, an address in rank `peer`'s private memory. Raises TransportError.
  virtual void read(int peer, Bytes to, uint64_t from) { (void)peer, (void)to, (void)from; }

  // The size from which an operation or block is not noticeably slowed by reading the clock or probing the machine.
  static constexpr size_t kProbingBytes = 32 << 10;
  // Allows a probe of the machine at the next barrier, in an operation long enough to hide it. `moved` is the bytes
  // that the operation has moved since the last call.
  virtual void allow_probe(size_t moved = 0) { (void)moved; }
  // Announces an in-place access to `bytes` of a peer's memory, which the recorder logs.
  virtual void note_access(int peer, size_t bytes) { (void)peer, (void)bytes; }

 protected:
  Arrivals arrivals_of(uint32_t barrier) const { return Arrivals(arrivals_ + (barrier & 1)); }

  Arrival* arrivals_ = nullptr;  // two a rank, used in turn
  uint32_t barriers_ = 0;
  int last_to_come_ = -1;
  size_t allocated_ = 0;
  bool has_common_ = false;
};

}  // namespace pycoll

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

// What a rank shows the others when it enters an operation: one cache line, flag and small payload together.
struct alignas(64) Arrival {
  // The transport's own.
  std::atomic<uint32_t> barrier;
  uint8_t can, chosen;
  std::atomic<bool> waits;  // for others, and has for a while
  // The user's: written before a barrier, read after it.
  Signature signature;
  std::byte payload[32];
};
static_assert(sizeof(Arrival) == 64);

// The arrivals of one barrier, by rank. Those of two barriers in turn lie side by side.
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
  // The first barrier of an operation, which is to be called again after a Suspension. Where has_common(), it is true
  // if all ranks show the same signature. Then the rank that came last has called `complete`, if there is one, before
  // any went on.
  virtual bool first_barrier(Deadline deadline, const std::function<void()>& complete) {
    return (void)complete, barrier(deadline), true;
  }
  // Who came last to the last barrier, by its number in the job; -1: this rank did.
  int last_to_come() const { return last_to_come_; }
  // Of the next barrier.
  Arrivals arrivals() const { return arrivals_of(barriers_ + 1); }

  // Every rank has a bounce buffer, which its peers can read. allocate() gives a place of so many bytes in it, the same
  // in each: all ranks allocate alike, at most once between two barriers, at most bounce_bytes(). The owner writes
  // there before the next barrier, all may read it until the one after.
  virtual size_t allocate(size_t bytes) = 0;
  virtual std::byte* bounce(int peer, size_t place) = 0;
  virtual size_t bounce_bytes() const = 0;
  // Many ranks have one more buffer, with the same places, in which any of them may write: a result that all want is
  // then read in one piece.
  bool has_common() const { return has_common_; }
  virtual std::byte* common(size_t place) { return (void)place, nullptr; }
  // In a group of several nodes, all ranks and the network may write here. Only the pages in use cost memory.
  static constexpr size_t kHostBufferBytes = 32 << 20;
  virtual Bytes host_buffer() { return {}; }
  // Frees the pages of this rank's bounce buffer and of the host's, between two operations. False if a peer may still
  // be reading them.
  virtual bool release_buffers() { return true; }
  // How many of `ranks` ranks best share the work of summing so many bytes of each.
  virtual int reducers(size_t bytes, int ranks) const { return (void)bytes, ranks; }
  // How much of an array is best shown at once.
  virtual size_t block_bytes() const { return 64 << 10; }
  // How far allocations have come, and back to there: of an operation in which ranks have allocated differently.
  size_t allocated() const { return allocated_; }
  void take_back(size_t allocated) { allocated_ = allocated; }
  // Which stores into a bounce buffer bring data to a peer sooner.
  virtual Stores bounce_stores() const { return Stores::ordinary; }

  // True if peers can read() this rank's array, and that is faster than a bounce buffer or the user wants it.
  // exchanged: each byte has one reader, who only copies it, while this rank has as much to copy.
  virtual bool offers(ConstBytes array, bool exchanged) const { return (void)array, (void)exchanged, false; }
  // Copies from `from`, an address in rank `peer`'s private memory. Raises TransportError.
  virtual void read(int peer, Bytes to, uint64_t from) { (void)peer, (void)to, (void)from; }

  // Operations and blocks of so many bytes do not feel it if the clock is read, or the machine tried out, beside them.
  static constexpr size_t kProbingBytes = 32 << 10;
  // Says that the operation takes so long that trying out the machine at its next barrier does not show. moved: bytes
  // that it has moved since it last said so.
  virtual void allow_probe(size_t moved = 0) { (void)moved; }
  // Called before reading or writing `bytes` bytes of a peer's memory in place; the recorder writes it down.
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

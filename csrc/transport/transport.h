// The interface that moves bytes between ranks. It does not interpret elements.
#pragma once
#include <algorithm>
#include <atomic>
#include <concepts>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "core/buffer.h"
#include "core/bytes.h"
#include "core/deadline.h"
#include "transport/offload.h"
#include "transport/peers.h"
#include "transport/rate_meter.h"

namespace pycoll {

class Compressor;
class SharedDevices;
class SharedMemory;
class Wakeup;

// The traffic classes, which do not block each other: a send that waits for its receive cannot hold up an allreduce.
// `membership` carries the messages of a failure's survivors, which abandon() leaves alone.
enum class Traffic : uint8_t { collective, p2p, membership };
inline constexpr int kTraffics = 3;

// A group's collectives cycle through this many tags, which also limits how many are in flight.
inline constexpr uint32_t kTags = 16;

// The round trip, in seconds, from which the number of rounds dominates the time of an operation.
inline constexpr double kHighRoundTrip = 0.002;

// The slowest link between a group's hosts, as init() has measured and rounded it. It is the same on all ranks.
struct LinkSpeed {
  double rate = 512e6;         // bytes per second; the default stands for every link that is faster
  double round_trip = 0;       // seconds, without queues
  bool is_lower_bound = true;  // The link may be many times as fast, since TCP's window may have limited the probe.
  double learned = 0;          // The rate that the group's calls have shown since, or 0. See comm/learned_link.h.

  double best_rate() const { return learned > 0 ? learned : rate; }

  // A shorter segment would lose more than a few percent of a link to headers and to packets that are not full.
  static constexpr size_t kMinSegment = 4 << 10;
  // Returns the shortest useful segment. A shorter one costs more than the overlap saves, since it would travel for
  // less than 2 ms.
  size_t least_segment() const { return std::clamp(size_t(rate * 2e-3), kMinSegment, size_t(16 << 10)); }
};

// How to pipeline a long array: in segments of at most `bytes` bytes, with `depth` of them in flight each way.
struct Pipeline {
  size_t bytes, depth;
  size_t least = 16 << 10;  // To cut a message finer than this costs more than the overlap saves.
};

// A message, with the type of its elements where the sender knows it.
struct TypedBytes : ConstBytes {
  DType dtype = DType::u8;

  TypedBytes() = default;
  TypedBytes(const std::convertible_to<ConstBytes> auto& bytes, DType type = DType::u8)
      : ConstBytes(bytes), dtype(type) {}
  template <class Byte>
  TypedBytes(BasicBuffer<Byte> array) : TypedBytes(array.span(), array.dtype) {}
};

// Nonblocking sends and receives among a group's ranks. Messages between two ranks arrive in the order posted, per
// traffic class and tag; sender and receiver agree on the byte count. A message for which no receive is posted does not
// hold up those of other tags.
class Transport {
 public:
  using Ticket = uint64_t;  // below 2^39
  // A user's send of up to this many bytes is to complete without its receiver.
  static constexpr size_t kShortSend = 256 << 10;

  Transport(int rank, int size) : rank_(rank), size_(size) {}
  Transport(const Transport&) = delete;
  Transport& operator=(const Transport&) = delete;
  virtual ~Transport() = default;

  int rank() const { return rank_; }
  int size() const { return size_; }
  virtual std::string name() const = 0;
  virtual Pipeline pipeline() const { return {256 << 10, 2}; }
  // Returns the longest message that should be sent before the ranks have compared their calls.
  virtual size_t longest_early_send() const { return SIZE_MAX; }
  // Whether its messages are encrypted.
  virtual bool is_secure() const { return false; }
  // Whether no unencrypted transport may carry the group's messages between machines, even if the user names one.
  virtual bool forbids_plaintext() const { return false; }
  // Whether it can send from and receive into this device's memory.
  virtual bool takes(Device device) const { return device.is_host(); }
  // Returns the round trip in seconds between the farthest ranks, the same on all, or 0 if it is too short to matter.
  // The order of some sums depends on it. Over MPI it is 0.
  virtual double round_trip() const { return 0; }
  // Returns the link speed, from which defaults and segment lengths are derived.
  virtual LinkSpeed speed() const { return speed_; }
  void set_speed(LinkSpeed speed) { speed_ = speed; }
  // Returns the meter of this rank's sends to distant peers. Only TCP feeds it.
  const RateMeter& meter() const { return meter_; }
  // Returns the transport for host memory between the same ranks. The two must not both have messages under way to one
  // peer, or from one.
  virtual Transport& of_host() { return *this; }

  // Sets the tag, below tags(), of the collective messages that are posted from now on.
  void set_tag(uint32_t tag) { tag_ = tag; }
  uint32_t tag_of(Traffic traffic) const { return traffic == Traffic::collective ? tag_ : 0; }
  // Sets the tag of the oldest collective in flight. A transport that queues messages sends older collectives first.
  void set_oldest_tag(uint32_t tag) { oldest_tag_ = tag; }
  // Returns the number of tags, which is kTags or 1 and the same on all ranks.
  virtual uint32_t tags() const { return 1; }

  // Starts a send. The memory must stay valid until wait() returns for the ticket, or test() says true. Each ticket is
  // completed once.
  virtual Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) = 0;
  // Starts a send whose element type may let an encrypted link compress it.
  virtual Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // Starts a short send that may travel together with the one that the next call posts to the same peer.
  virtual Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // Starts one of many short sends, which may be held until the next test() or wait and travel together.
  virtual Ticket post_batched(int peer, ConstBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // Whether a header and a user's message of this size would be sent without waiting. False if that is not known.
  virtual bool has_room(int /*peer*/, size_t /*bytes*/) { return false; }
  virtual Ticket post_recv(int peer, Bytes bytes, Traffic traffic) = 0;
  // Returns the peers that may have sent a user's message for which no receive is posted.
  virtual std::vector<int> senders() { return {}; }
  // Waits for a transfer. Raises Timeout at the deadline, PeerFailed if the peer is gone, TransportError otherwise.
  virtual void wait(Ticket ticket, Deadline deadline) = 0;
  // Advances transfers without blocking. Returns true, only once, when the ticket is complete.
  virtual bool test(Ticket ticket) = 0;
  // Advances transfers without blocking, for a rank that waits on another transport.
  virtual void progress() {}
  // Makes messages over `node` also wake this transport's waits. Returns false if that is unsupported.
  virtual bool watch_node(Transport& /*node*/) { return false; }
  // Waits until ready(), which may post and test; `peer` is who it waits for. Raises as wait() does.
  virtual void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) = 0;
  // Sets a hook that every wait calls repeatedly to advance other operations. The hook must not block.
  void set_progress_hook(std::function<void()> hook) { progress_hook_ = std::move(hook); }
  void run_progress_hook() const {
    if (progress_hook_) progress_hook_();
  }
  // Whether data has moved since the last call. Only a transport without a wakeup() has to know.
  virtual bool has_moved() { return false; }
  // Abandons every ticket. Afterwards nothing writes to the caller's arrays, and no peer accepts what is read from
  // them. Other memory is still used only if core/memory_owner.h keeps it alive. Only the survivors' messages go on.
  virtual void abandon() = 0;

  // Returns the liveness and status of the ranks.
  virtual Peers& peers() = 0;
  // Returns the memory that all ranks can read in place, or null.
  virtual SharedMemory* shared() { return nullptr; }
  // Returns the devices whose buffers all ranks can reach, or null.
  virtual SharedDevices* devices() { return nullptr; }
  // Returns what is notified when a point-to-point message may have advanced, or null if it has to be polled.
  virtual Wakeup* wakeup() { return nullptr; }
  // Returns the compressor, or null where messages are never compressed.
  virtual std::shared_ptr<Compressor> compression() const { return nullptr; }
  // Probes the machine that the ranks share, and describes the findings. All ranks call it at the start.
  virtual std::string warm_up(Deadline deadline) {
    (void)deadline;
    return "";
  }

  // Returns the bytes that this rank has sent or peers have read in its memory. Any thread may call it, but only one at
  // a time account().
  uint64_t wire_bytes() const { return wire_bytes_.load(std::memory_order_relaxed); }
  void account(size_t bytes) { wire_bytes_.store(wire_bytes() + bytes, std::memory_order_relaxed); }

  // The MPI library's own collectives; null unless MPI has started the ranks. It is set on all of them, before a
  // communicator gets the transport.
  std::shared_ptr<Offload> offload;

 protected:
  RateMeter meter_;
  uint32_t oldest_tag_ = 0;

 private:
  std::function<void()> progress_hook_;
  const int rank_, size_;
  LinkSpeed speed_;
  uint32_t tag_ = 0;
  std::atomic<uint64_t> wire_bytes_{0};
};

}  // namespace pycoll

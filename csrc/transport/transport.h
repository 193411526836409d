// What moves bytes between ranks. Knows no element types.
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

// Steps of collectives and the users' own send/recv travel apart: a send that waits for its receive cannot hold up an
// allreduce. So does what survivors of a failure tell each other, of which abandon() leaves alone what is under way.
enum class Traffic : uint8_t { collective, p2p, membership };
inline constexpr int kTraffics = 3;

// A group's collectives cycle through this many tags, which also limits how many are in flight.
inline constexpr uint32_t kTags = 16;

// From this round-trip time on, in seconds, the number of rounds dominates the time of an operation.
inline constexpr double kHighRoundTrip = 0.002;

// The slowest link between a group's hosts, as init() has measured and rounded it. It is the same on all ranks.
struct LinkSpeed {
  double rate = 512e6;         // bytes a second; the default stands for every link that is faster
  double round_trip = 0;       // seconds, without queues
  bool is_lower_bound = true;  // The link may be many times as fast, since TCP's window may have limited the probe.
  double learned = 0;          // The rate that the group's calls have shown since, or 0. See comm/learned_link.h.

  double best_rate() const { return learned > 0 ? learned : rate; }

  // A shorter segment would lose more than a few percent of a link to headers and to packets that are not full.
  static constexpr size_t kMinSegment = 4 << 10;
  // To cut a message finer than this costs more than the overlap saves: it would travel for less than 2 ms.
  size_t least_segment() const { return std::clamp(size_t(rate * 2e-3), kMinSegment, size_t(16 << 10)); }
};

// How a long array is best cut on its way: segments of at most `bytes` bytes, `depth` of them under way each way.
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

// Messages between two ranks arrive in the order posted, per traffic class and tag; sender and receiver agree on the
// byte count. A message for which no receive is posted does not hold up those of other tags.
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
  // A longer message is better not sent before the ranks have compared their calls.
  virtual size_t longest_early_send() const { return SIZE_MAX; }
  // Whether its messages are encrypted.
  virtual bool is_secure() const { return false; }
  // Whether nothing else may carry them between machines, even if the user names it.
  virtual bool forbids_plaintext() const { return false; }
  // Whose memory it can send from and receive into.
  virtual bool takes(Device device) const { return device.is_host(); }
  // Seconds that a message takes there and back between the farthest ranks, the same on all; 0: too short to matter.
  // The order of some sums depends on it. Over MPI it is 0.
  virtual double round_trip() const { return 0; }
  // What the defaults and the lengths of segments follow.
  virtual LinkSpeed speed() const { return speed_; }
  void set_speed(LinkSpeed speed) { speed_ = speed; }
  // Of what this rank sends to distant peers. Only TCP feeds it.
  const RateMeter& meter() const { return meter_; }
  // What carries the host's memory between the same ranks. The two must not both have messages under way to one peer,
  // or from one.
  virtual Transport& of_host() { return *this; }

  // The messages of Traffic::collective that are posted from now on have this tag, which is below tags().
  void set_tag(uint32_t tag) { tag_ = tag; }
  uint32_t tag_of(Traffic traffic) const { return traffic == Traffic::collective ? tag_ : 0; }
  // Of the collectives in flight. A transport that queues messages sends those of older ones first.
  void set_oldest_tag(uint32_t tag) { oldest_tag_ = tag; }
  // It is kTags or 1, and the same on all ranks.
  virtual uint32_t tags() const { return 1; }

  // The memory must stay valid until wait() returns for the ticket, or test() says true. Each ticket is completed once.
  virtual Ticket post_send(int peer, ConstBytes bytes, Traffic traffic) = 0;
  // The same for a message whose type may let an encrypted link compress it.
  virtual Ticket post_typed(int peer, TypedBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // The same for a short message, where the next call sends another to the same peer: the two may travel together.
  virtual Ticket post_header(int peer, ConstBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // The same for one of many short messages: it may stay here until the next test() or wait, and travel with others.
  virtual Ticket post_batched(int peer, ConstBytes bytes, Traffic traffic) { return post_send(peer, bytes, traffic); }
  // Whether a header and a user's message of this size would be sent without waiting. False if that is not known.
  virtual bool has_room(int /*peer*/, size_t /*bytes*/) { return false; }
  virtual Ticket post_recv(int peer, Bytes bytes, Traffic traffic) = 0;
  // The peers that may have sent a user's message for which no receive is posted.
  virtual std::vector<int> senders() { return {}; }
  // Raises Timeout at the deadline, PeerFailed if the peer is gone, TransportError otherwise.
  virtual void wait(Ticket ticket, Deadline deadline) = 0;
  // Moves what can be moved without waiting; true once, when the ticket is complete.
  virtual bool test(Ticket ticket) = 0;
  // The same for a rank that waits for another transport.
  virtual void progress() {}
  // From now on, messages over `node` also end the sleeps in this transport's waits. False if they cannot.
  virtual bool watch_node(Transport& /*node*/) { return false; }
  // Waits until ready(), which may post and test; `peer` is who it waits for. Raises as wait() does.
  virtual void wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) = 0;
  // Called again and again by every wait: moves on what is under way beside what is waited for. It must not wait.
  void set_progress_hook(std::function<void()> hook) { progress_hook_ = std::move(hook); }
  void run_progress_hook() const {
    if (progress_hook_) progress_hook_();
  }
  // Whether data has moved since the last call. Only a transport without a wakeup() has to know.
  virtual bool has_moved() { return false; }
  // Abandons every ticket. Afterwards nothing writes to the caller's arrays, and no peer accepts what is read from
  // them. Other memory is still used only if core/memory_owner.h keeps it alive. Only the survivors' messages go on.
  virtual void abandon() = 0;

  // What the ranks know of each other's life.
  virtual Peers& peers() = 0;
  // Memory that all ranks can read in place, or null.
  virtual SharedMemory* shared() { return nullptr; }
  // The same where arrays are in the memory of devices.
  virtual SharedDevices* devices() { return nullptr; }
  // Notified when a message of the users' may have moved on, or null where nobody does: then it is to be tested for.
  virtual Wakeup* wakeup() { return nullptr; }
  // Null where messages are never compressed.
  virtual std::shared_ptr<Compressor> compression() const { return nullptr; }
  // Collective, at the start: ranks that share a machine try out what it is like. Says what was found.
  virtual std::string warm_up(Deadline deadline) {
    (void)deadline;
    return "";
  }

  // Bytes that this rank sent, or that peers read in its memory. Any thread may ask; one at a time accounts.
  uint64_t wire_bytes() const { return wire_bytes_.load(std::memory_order_relaxed); }
  void account(size_t bytes) { wire_bytes_.store(wire_bytes() + bytes, std::memory_order_relaxed); }

  // Null unless MPI has started the ranks. It is set on all of them, before a communicator gets the transport.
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

// What a user asked for, validated: one collective or point-to-point operation.
#pragma once
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "codec/codec.h"
#include "codec/feedback.h"
#include "core/buffer.h"
#include "core/device_stream.h"
#include "core/partition.h"
#include "core/signature.h"
#include "trace/trace.h"

namespace pycoll {
namespace algo {
class ArrayList;
}

// How a collective shrinks its numbers on the way; without a codec it does not.
struct Compression {
  std::shared_ptr<const codec::Codec> codec;
  codec::Feedback* feedback = nullptr;  // as long as the array; null: what is lost is lost
  std::optional<uint64_t> step;         // of random numbers; none: `number`
  bool intra_node = false;              // inside nodes too, where some have several ranks
  uint64_t number = 0;                  // of the communicator's operations with a codec, which counts them
};

// Where an operation on a device's arrays has its place among other work there.
class Ordering {
 public:
  // The caller's streams: what they have been given is done before, and what they are given next runs behind the
  // operation.
  std::vector<DeviceRuntime::Stream> streams;
  // Some array names no stream, so the caller waits until the device is done.
  bool host_waits = false;
  // The caller's streams are being captured into a CUDA graph: the operation runs when that is launched.
  bool captured = false;
  // The operation also comes behind these, for example where the caller's streams were at the call.
  std::vector<std::shared_ptr<DeviceEvent>> begins;
  // Of a call that runs on another thread: the operation's end, and its deadline once it is enqueued.
  std::shared_ptr<DeviceEvent> end;
  std::optional<Deadline> due;
  // The arrays of an asynchronous call, until the end is reached or their streams wait for it.
  std::shared_ptr<void> kept;
  bool asynchronous = false;

  // The call will run on another thread, where a handle may name another stream. So only its caller uses `streams`.
  void detach(Device device) {
    const OnDevice on(device);
    end = std::make_shared<DeviceEvent>();
    for (const auto stream : streams) begins.emplace_back(std::make_shared<DeviceEvent>())->record(stream);
  }
  // By the caller of a blocking call that was detached, once it is enqueued.
  void rejoin() const {
    if (!end || host_waits) return;
    const OnDevice on(end->device());
    for (const auto stream : streams) end->hold_up(stream);
  }
  void begin(DeviceStream& operation) const {
    for (const auto& begin : begins) begin->hold_up(operation.handle());
    for (const auto stream : streams)
      if (!end) operation.follow(stream);
  }
  void finish(DeviceStream& operation, Deadline deadline, std::string_view name) {
    due = deadline.renewed();
    if (host_waits && !asynchronous) return operation.synchronize(deadline, name);
    if (end) return end->record(operation.handle());
    for (const auto stream : streams) operation.lead(stream);
  }
};

class Passage;

struct Call {
  Kind kind = Kind::none;  // none: this rank comes to a collective only to say what was wrong with its arguments
  Algo algo = Algo::automatic;
  ReduceOp op = ReduceOp::sum;
  double factor = 1;   // premul_sum
  int root = 0;        // of a rooted kind; the destination of send and sendrecv, the source of recv or kAnySource
  int source = 0;      // of sendrecv
  uint64_t tag = 0;    // of send and recv
  double timeout = 0;  // seconds; 0: the communicator's
  ConstBuffer in;
  Buffer out;
  std::weak_ptr<void> owner;           // It keeps the caller's arrays alive. Without one, MPI gets copies of them.
  Passage* passage = nullptr;          // of a message whose arrays are on a device
  Device device;                       // that has all of its arrays
  std::shared_ptr<Ordering> ordering;  // null: they are the host's
  // Several arrays as one: `in` and `out` are then empty, `pieces_in` and `pieces_out` pair up (in place: they are
  // equal).
  std::vector<ConstBuffer> pieces_in;
  std::vector<Buffer> pieces_out;
  algo::ArrayList* list = nullptr;  // Unless it is null, they have not been packed into `in`.
  // One chunk a rank, for the kinds that have them; alltoall: what is sent to, and received from, each rank.
  Layout layout, received;
  bool uneven = false;   // the user gave counts
  bool by_tree = false;  // as its plan says
  // A message of torch.distributed: a receive takes a shorter one, and asking whether it is done starts no timeout.
  bool lenient = false;
  // The second call goes to the front of the queue. It is made by the callback of the first, which overlaps no other.
  bool runs_alone = false, runs_next = false;
  // Later work hides its latency, but not its bytes. Only for a list of arrays, and the same on all ranks.
  bool is_hidden = false;
  // It runs again after a Suspension, and skips what it did before it began to wait for its peers.
  bool is_resumed = false;
  size_t largest = 0;  // alltoall: elements of the largest chunk of all ranks, once they have agreed
  Compression compression;
  Ticks enqueued = 0;             // 0: it runs on the caller's thread
  trace::Trace* trace = nullptr;  // of a collective that runs; null: it is not recorded
  // Where in the user's program; of kind none, what was wrong. Asked for only if ranks disagree.
  std::function<std::string()> site;

  bool is_captured() const { return ordering && ordering->captured; }
};

constexpr bool point_to_point(Kind kind) {
  return kind == Kind::send || kind == Kind::recv || kind == Kind::sendrecv;
}

// Whether others read what this rank has in `in`.
inline bool gives(const Call& call, int rank) {
  if (call.device.is_host() && (call.kind == Kind::reduce || call.kind == Kind::gather)) return rank != call.root;
  return call.kind != Kind::broadcast || rank == call.root;
}

// Bytes that a rank contributes; the same on every rank, or the most that one does.
inline size_t contribution(const Call& call) {
  const size_t element = size_of(call.in.dtype);
  switch (call.kind) {
    case Kind::allreduce:
    case Kind::reduce: return call.in.bytes();
    case Kind::broadcast: return call.out.bytes();
    case Kind::allgather:
    case Kind::gather: return largest_of(call.layout) * element;
    default: return total_of(call.layout) * element;
  }
}

}  // namespace pycoll

// The validated arguments of one collective or point-to-point operation.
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

// The compression settings of a collective. Without a codec, nothing is compressed.
struct Compression {
  std::shared_ptr<const codec::Codec> codec;
  codec::Feedback* feedback = nullptr;  // The residual, as long as the array. If it is null, errors are dropped.
  std::optional<uint64_t> step;         // selects the random numbers; the default is `number`
  bool intra_node = false;              // The codec also applies inside nodes that have several ranks.
  uint64_t number = 0;                  // this call's index among the communicator's calls with a codec
};

// Orders an operation on device arrays relative to the other work on that device.
class Ordering {
 public:
  // The caller's streams. The operation runs after the work that they already have, and before their later work.
  std::vector<DeviceRuntime::Stream> streams;
  // Some array names no stream, so the caller waits until the device is done.
  bool host_waits = false;
  // The caller's streams are being captured into a CUDA graph, so the operation runs when that graph is launched.
  bool captured = false;
  // Events that the operation also waits for, such as the positions of the caller's streams at the call.
  std::vector<std::shared_ptr<DeviceEvent>> begins;
  // The end event of a call that runs on another thread or has failed, and its deadline once it is enqueued.
  std::shared_ptr<DeviceEvent> end;
  std::optional<Deadline> due;
  // Keeps an asynchronous or failed call's arrays until the end event is reached, or their streams wait for it.
  std::shared_ptr<void> kept;
  bool asynchronous = false;

  // Prepares the call for another thread, where a handle may name another stream. So only the caller uses `streams`.
  void detach(Device device) {
    const OnDevice on(device);
    end = std::make_shared<DeviceEvent>();
    for (const auto stream : streams) begins.emplace_back(std::make_shared<DeviceEvent>())->record(stream);
  }
  // Makes the caller's streams wait for a detached blocking call. The caller does this once the call is enqueued.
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

class MessageStaging;

struct Call {
  Kind kind = Kind::none;  // `none` means that this rank joins a collective only to report its invalid arguments.
  Algo algo = Algo::automatic;
  ReduceOp op = ReduceOp::sum;
  double factor = 1;   // the scale of premul_sum
  int root = 0;        // the root of a collective, the destination of send and sendrecv, or recv's source or kAnySource
  int source = 0;      // of sendrecv
  uint64_t tag = 0;    // of send and recv
  double timeout = 0;  // in seconds; 0 means the communicator's timeout
  ConstBuffer in;
  Buffer out;
  std::weak_ptr<void> owner;           // It keeps the caller's arrays alive. Without one, MPI gets copies of them.
  MessageStaging* passage = nullptr;   // stages a message whose arrays are on a device
  Device device;                       // where all of the call's arrays are
  std::shared_ptr<Ordering> ordering;  // null for host arrays
  // A list of arrays that counts as one. `in` and `out` are then empty. The two lists pair up, and are equal for an
  // in-place call.
  std::vector<ConstBuffer> pieces_in;
  std::vector<Buffer> pieces_out;
  algo::ArrayList* list = nullptr;  // If it is set, the pieces have not been packed into `in`.
  // One chunk per rank, for the collectives that have chunks. In an alltoall, `layout` is what is sent to each rank and
  // `received` what comes from it.
  Layout layout, received;
  bool uneven = false;   // The user passed counts.
  bool by_tree = false;  // copied from Plan::by_tree
  // Set for a message of torch.distributed. A receive then accepts a shorter message, and polling starts no timeout.
  bool lenient = false;
  // A call with `runs_alone` overlaps no other. Its callback may make a call with `runs_next`, which goes to the front
  // of the queue.
  bool runs_alone = false, runs_next = false;
  // Later work hides this call's latency, but not its bytes. It applies only to a list of arrays, and must be the same
  // on all ranks.
  bool is_hidden = false;
  // The call runs again after a Suspension, and skips what it did before it began to wait for its peers.
  bool is_resumed = false;
  size_t largest = 0;  // alltoall: elements of the largest chunk of all ranks, once they have agreed
  Compression compression;
  Ticks enqueued = 0;             // 0 if it runs on the caller's thread
  trace::Trace* trace = nullptr;  // where a running collective is recorded, or null if it is not
  // Returns the call's location in the user's program, or for Kind::none the error message. It is called only if ranks
  // disagree.
  std::function<std::string()> site;

  bool is_captured() const { return ordering && ordering->captured; }
};

constexpr bool point_to_point(Kind kind) {
  return kind == Kind::send || kind == Kind::recv || kind == Kind::sendrecv;
}

constexpr bool all_contribute_and_receive(Kind kind) {
  return kind == Kind::allreduce || kind == Kind::reduce_scatter || kind == Kind::allgather;
}

// Whether other ranks read this rank's `in`.
inline bool gives(const Call& call, int rank) {
  if (call.device.is_host() && (call.kind == Kind::reduce || call.kind == Kind::gather)) return rank != call.root;
  return call.kind != Kind::broadcast || rank == call.root;
}

// Returns the bytes that a rank contributes, or their maximum if ranks differ.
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

// A group of ranks and the operations between them. It validates each call, checks that the ranks agree on it, selects
// an algorithm and runs it.
#pragma once
#include <atomic>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "algo/select.h"
#include "comm/call.h"
#include "comm/cuda/device_message.h"
#include "comm/cuda/devices.h"
#include "comm/engine.h"
#include "comm/idle_buffers.h"
#include "comm/overlap/overlap.h"
#include "comm/p2p/p2p.h"
#include "comm/runner.h"
#include "core/fork.h"
#include "core/work.h"
#include "transport/hybrid.h"

namespace pycoll {

struct Options {
  double timeout = 300;         // seconds
  Algo algo = Algo::automatic;  // the default for the collectives that it supports
  algo::Table table;
  std::vector<int> node_of;  // each rank's node, from 0 without gaps; empty if all are on one
  size_t events = 1000;      // the least number of events that the trace keeps
  BufferLimits buffers = {};
};

class Communicator {
 public:
  // Takes at least one of two transports. `node` joins this node's ranks in rank order, and is null if they use
  // `world`. `world` joins all ranks, and is null if all are on this node.
  Communicator(std::shared_ptr<Transport> node, std::shared_ptr<Transport> world, Options options);
  ~Communicator() { close(); }

  int rank() const { return world_->rank(); }
  int size() const { return world_->size(); }
  int node_rank() const { return node_ ? node_->rank() : 0; }
  int node_size() const { return node_ ? node_->size() : 1; }
  // Returns the number by which error messages name a rank of this group.
  int world_rank(int rank) const { return world_->peers().world_rank(rank); }
  std::string transport() const { return size() == 1 ? "alone" : world_->name(); }
  double timeout() const { return timeout_; }
  // Sets what decides the order of sums. All ranks pass the same value, before the program's first call.
  void set_order(const SumOrder& order);
  void set_timeout(double seconds);
  // Makes the group behave as Gloo does. Calls that do not reduce then compare lengths in bytes and ignore element
  // types, and messages follow Gloo's rules. All ranks must call it before any such call.
  void move_as_bytes() { moves_bytes_ = true, p2p_.follow_gloo(); }
  // Probes the machine with the ranks of this node, and returns a description of the results. All ranks call it at the
  // start.
  std::string warm_up();

  // Runs a blocking call: on this thread if nothing else is under way, and otherwise behind the queued calls.
  void run(Call& call);
  // Runs a send or recv with a named peer if it needs no wait, and returns whether it did. A signal during a wait would
  // fail the group.
  bool run_if_ready(Call& call);
  std::shared_ptr<Work> submit(Call call, std::shared_ptr<void> kept);
  // Waits until all collectives on device arrays that have returned are done, and raises if one has failed. Such a
  // collective returns once it is enqueued. This may be called while the engine runs other operations.
  void await_devices() { devices_.await(timeout_); }
  bool has_used_devices() const { return devices_.is_used(); }
  // Reports that this rank's arguments to a collective were invalid, and returns at once. The other ranks then raise
  // `sentence` instead of waiting for this one.
  void refuse(const std::string& sentence);
  // Waits at most `seconds` for the operations under way, and returns whether all have ended.
  bool await_idle(double seconds);
  // Refuses new calls, waits for those under way, tells the peers. Idempotent.
  void close();
  // Ends a failed group that another one will replace. It stops operations as close() does, but the peers do not see
  // this rank leave. Returns the transport between all ranks, for messages of Traffic::membership.
  std::shared_ptr<Transport> hand_over();
  // Tells the peers at once that this rank is ending, and why. All raise PeerFailed, as do this rank's operations under
  // way.
  void abort(const std::string& why);
  // Sets how long a stopped or silent peer is tolerated.
  void set_patience(const PeerTimeouts& patience) {
    peers_.set_patience(patience);
    world_->peers().set_patience(patience);
  }
  // Whether the rank is stopped or suspected just now. Any thread may ask.
  bool is_silent(int rank) { return peers_.stopped(rank) || world_->peers().silence(rank) > 0; }
  // True if the rank has died or left. While an operation runs, the answer is false.
  bool is_gone(int rank);
  bool closed() const { return closed_.load(); }
  // Whether this process is a fork of the rank. A fork's operations raise, and it must not destroy the communicator,
  // whose threads exist only in the parent.
  bool in_fork() const { return birth_.in_fork(); }
  // Whether the group has had a failure after which it cannot continue.
  bool failed() const { return failed_.load(); }

  // Registers host or device memory whose arrays peers read and write in place. All ranks must add the same regions.
  void add_region(uint32_t id, Region region, Device device);
  void release_region(uint32_t id);

  struct Stats {
    uint64_t operations, wire_bytes, failures, saved_bytes;
  };
  Stats stats() const;
  const std::shared_ptr<trace::Trace>& trace() const { return trace_; }

 private:
  void validate(const Call& call);
  void check(const Call& call) const;
  void check_capture(const Call& call) const;
  [[noreturn]] void raise_fork(Kind kind) const;
  void check_compression(const Call& call, DType dtype) const;
  void finish();
  void note_if_long(const Call& call);
  bool release_buffers();
  bool is_short(const Call& call) const;
  void enqueue(Call call, std::shared_ptr<Work> work);
  Deadline deadline_of(const Call& call) const { return Deadline::after(call.timeout > 0 ? call.timeout : timeout_); }
  std::shared_ptr<Work> execute(Call& call, bool repeats, Deadline deadline, const std::shared_ptr<Work>& work = {});
  std::shared_ptr<Work> suspend(Call& call, Deadline deadline);
  bool is_stalled();
  void await(Work& work);
  uint64_t collective_bytes() const { return wire_bytes() - p2p_.wire_bytes(); }
  uint64_t wire_bytes() const {
    if (!node_ || node_ == world_) return world_->wire_bytes();
    return world_->wire_bytes() + node_->wire_bytes() + (hybrid_ ? hybrid_->wire_bytes() : 0);
  }
  std::unique_ptr<HybridTransport> make_hybrid(const Options& options);
  Transport& messages() { return hybrid_ ? *hybrid_ : *world_; }
  std::shared_ptr<Work> message(const Call& call, Deadline deadline, const std::shared_ptr<Work>& resumed);
  void start_message(const Call& call, std::shared_ptr<Work> work);
  Engine::Progress poll_messages();
  void run_queued(Call& call, const std::shared_ptr<Work>& work);
  bool may_overlap(const Call& call);
  void run_overlapping(Call& call, const std::shared_ptr<Work>& work);
  void begin_overlapping(Call& call, const std::shared_ptr<Work>& work);
  void end_overlapping(FiberCall& fiber);
  uint32_t next_tag() { return uint32_t(++collectives_ % tags_); }
  bool learns_after(uint64_t collective) const;
  void run_and_learn(Call& call, bool repeats, Deadline deadline);
  void set_tag(uint32_t tag);
  void collective(Call& call, bool repeats, Deadline deadline, const Work* work);
  Failure own_failure(const std::string& why) const;
  void announce(const Failure& failure);
  [[noreturn]] void fail();

  const ForkDetector birth_;
  const std::shared_ptr<Transport> node_, world_;
  const std::unique_ptr<HybridTransport> hybrid_;  // Null unless this rank has peers both on its node and on others.
  Peers& peers_;                                   // the ranks that see this rank's status
  const std::vector<int> node_of_;
  double timeout_;
  bool moves_bytes_ = false;
  const std::shared_ptr<trace::Trace> trace_;
  CollectiveRunner on_host_;
  // Ranks may differ in whether a call overlaps others, so all calls of a group that uses a network have tags.
  const uint32_t tags_ = world_ == node_ || size() == 1 ? 1 : world_->tags();
  uint64_t collectives_ = 0;          // the number of tagged collectives that have begun
  uint64_t set_up_ = 0;               // the value of collectives_ at set_order()
  std::vector<int> sharers_;          // For each rank, its site or host. It is empty unless the group learns its link.
  std::unique_ptr<Overlap> overlap_;  // Null if calls always run in turn.
  Devices devices_;
  std::unique_ptr<DeviceMessage> staged_;              // a blocking device message, while it is suspended
  uint64_t bytes_before_ = 0;                          // collective_bytes() at the start of the current collective
  uint64_t encoded_ = 0;                               // counts the operations with a codec
  std::atomic<uint64_t> operations_{0}, failures_{0};  // without the messages that p2p_ finishes on its own
  std::atomic<bool> closed_{false}, failed_{false};
  std::optional<Failure> failure_;
  PointToPoint p2p_;
  IdleBuffers idle_{[this] { return release_buffers(); }};
  const std::shared_ptr<Engine> engine_;  // It is declared last, so that its thread ends first.
};

}  // namespace pycoll

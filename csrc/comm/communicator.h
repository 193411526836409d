// A group of ranks and the operations between them: validates, agrees, selects, runs.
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
  Algo algo = Algo::automatic;  // for kinds that it supports
  algo::Table table;
  std::vector<int> node_of;  // rank -> node, from 0 without gaps; empty: all on one
  size_t events = 1000;      // that its trace keeps at least
  BufferLimits buffers = {};
};

class Communicator {
 public:
  // `node` joins the ranks of this node, in rank order; null: they have nothing better than `world`. `world` joins all
  // ranks; null: all are on this node. One of the two is given.
  Communicator(std::shared_ptr<Transport> node, std::shared_ptr<Transport> world, Options options);
  ~Communicator() { close(); }

  int rank() const { return world_->rank(); }
  int size() const { return world_->size(); }
  int node_rank() const { return node_ ? node_->rank() : 0; }
  int node_size() const { return node_ ? node_->size() : 1; }
  // What messages call a rank of this group.
  int world_rank(int rank) const { return world_->peers().world_rank(rank); }
  std::string transport() const { return size() == 1 ? "alone" : world_->name(); }
  double timeout() const { return timeout_; }
  // All ranks give the same, before the program's first call.
  void set_order(const SumOrder& order);
  void set_timeout(double seconds);
  // For a group that replaces Gloo: calls that do not reduce compare lengths in bytes, and no element types, and
  // messages follow Gloo's rules. On all ranks, before any such call.
  void move_as_bytes() { moves_bytes_ = true, p2p_.follow_gloo(); }
  // The ranks of the node try out the machine; says what was found. Collective, at the start.
  std::string warm_up();

  // Blocking: on this thread if nothing else is under way, else behind what is.
  void run(Call& call);
  // The same for a send or recv with a named peer, but false where it would wait: a signal would then fail the group.
  bool run_if_ready(Call& call);
  std::shared_ptr<Work> submit(Call call, std::shared_ptr<void> kept);
  // A collective on a device's arrays returns when it is enqueued. This waits until all that have returned are done,
  // and raises unless their results are right. It may be called while the engine runs other operations.
  void await_devices() { devices_.await(timeout_); }
  bool has_used_devices() const { return devices_.is_used(); }
  // Arguments of a collective were wrong on this rank. The others would wait for it; they raise the sentence instead.
  // Returns at once.
  void refuse(const std::string& sentence);
  // Whether all operations under way have ended within `seconds`.
  bool await_idle(double seconds);
  // Refuses new calls, waits for those under way, tells the peers. Idempotent.
  void close();
  // The group has failed, and there will be another one: ends what is under way as close() does, but the peers do not
  // see this rank leave. Returns what joins all ranks, for their messages of Traffic::membership.
  std::shared_ptr<Transport> hand_over();
  // Tells the peers at once that this rank is ending, and why; all raise PeerFailed, this rank's operations under way
  // too.
  void abort(const std::string& why);
  // Sets how long a stopped or silent peer is tolerated.
  void set_patience(const Patience& patience) {
    peers_.set_patience(patience);
    world_->peers().set_patience(patience);
  }
  // Whether the rank is stopped or suspected just now. Any thread may ask.
  bool is_silent(int rank) { return peers_.stopped(rank) || world_->peers().silence(rank) > 0; }
  // True if the rank has died or left. While an operation runs, the answer is false.
  bool is_gone(int rank);
  bool closed() const { return closed_.load(); }
  // True in a fork of the rank, which is no rank: its operations raise, and it must not destroy the communicator, whose
  // threads stayed behind.
  bool in_fork() const { return birth_.in_fork(); }
  // Whether the group has had a failure after which it cannot continue.
  bool failed() const { return failed_.load(); }

  // Arrays in the regions added here, of the host or of a device, are read and written where they are. All ranks alike.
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

  const Birth birth_;
  const std::shared_ptr<Transport> node_, world_;
  const std::unique_ptr<HybridTransport> hybrid_;  // Null unless this rank has peers both on its node and on others.
  Peers& peers_;                                   // those who see what this rank is doing
  const std::vector<int> node_of_;
  double timeout_;
  bool moves_bytes_ = false;
  const std::shared_ptr<trace::Trace> trace_;
  CollectiveRunner on_host_;
  // Ranks may differ in whether a call overlaps others, so all calls of a group that uses a network have tags.
  const uint32_t tags_ = world_ == node_ || size() == 1 ? 1 : world_->tags();
  uint64_t collectives_ = 0;          // that have begun, if they have tags
  uint64_t set_up_ = 0;               // those of them before set_order()
  std::vector<int> sharers_;          // For each rank, its site or host. It is empty unless the group learns its link.
  std::unique_ptr<Overlap> overlap_;  // Null if calls always run in turn.
  Devices devices_;
  std::unique_ptr<DeviceMessage> staged_;              // of a blocking message, while it is suspended
  uint64_t bytes_before_ = 0;                          // the collective under way
  uint64_t encoded_ = 0;                               // operations with a codec
  std::atomic<uint64_t> operations_{0}, failures_{0};  // without the messages that p2p_ finishes on its own
  std::atomic<bool> closed_{false}, failed_{false};
  std::optional<Failure> failure_;
  PointToPoint p2p_;
  IdleBuffers idle_{[this] { return release_buffers(); }};
  const std::shared_ptr<Engine> engine_;  // last: its thread ends first
};

}  // namespace pycoll

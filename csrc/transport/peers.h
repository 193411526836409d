// The liveness and status of a transport's ranks: what each one is doing, who has left, and the first failure. The base
// class knows only this rank; each transport's subclass adds what it can find out about the others.
#pragma once
#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "core/deadline.h"
#include "core/failure.h"
#include "core/signature.h"

namespace pycoll {

// The identity of a process, which a pid alone does not give since pids are reused.
struct ProcessId {
  int pid = 0;           // 0: the rank is a thread of this process, or its process is not known
  uint64_t started = 0;  // clock ticks after boot
  uint32_t program = 0;  // It changes with exec. 0: not known
};

struct Member {
  int world_rank = 0;  // its rank in the job, by which error messages name it
  std::string host;
  ProcessId process;
  int weight = 1;  // its votes on who goes on after a partition
};

// The status that a rank publishes. Only the rank writes it; in shared memory, others read it at any time.
struct alignas(64) PeerStatus {
  std::atomic<uint32_t> started;    // collective operations, counted from 1
  std::atomic<uint32_t> completed;  // collective operations that have ended
  std::atomic<uint32_t> left;       // 1 once the communicator was closed, or its process is exiting
  std::atomic<uint32_t> next;       // the one that it is about to start, see all_at_next()
  std::atomic<uint64_t> last[3];    // the signature of the last operation; send and recv are not counted

  // Returns the last call's signature. A read during a write describes neither call, which is harmless.
  Signature last_call() const {
    std::array<uint64_t, 3> words;
    for (size_t i = 0; i < 3; ++i) words[i] = last[i].load(std::memory_order_relaxed);
    return std::bit_cast<Signature>(words);
  }
};

// The first failure of a group; later ones are dropped.
struct alignas(64) FirstFailure {
  std::atomic<uint32_t> state;  // 0 none, 1 being written, 2 readable
  FailureRecord record;
};

// Whether another process runs, as far as that is known. gone: it has ended, or takes part no more.
enum class ProcessLiveness { alive, gone, stopped, silent };

// How error messages describe a rank's end.
inline constexpr const char* kLeft = "left (its communicator was closed or its process is exiting)";
inline constexpr const char* kDied = "exited or was killed";

// The timeouts for unresponsive ranks in a group that survives losses.
struct PeerTimeouts {
  double stopped, silent;  // seconds, for a rank of this node and for one of another
  bool needs_quorum;       // A wait fails only if a quorum is connected; otherwise it waits for one.
};

// The times at which data last arrived at a peer and from it, as Deadline::now(), or 0 if unknown.
struct LastTransferTimes {
  double sent = 0, received = 0;

  double last() const { return std::max(sent, received); }
};

class Peers {
 public:
  // Creates the state of rank `rank`. Member i is rank i of the transport.
  Peers(int rank, std::vector<Member> members);
  Peers(const Peers&) = delete;
  Peers& operator=(const Peers&) = delete;
  virtual ~Peers() = default;

  int rank() const { return rank_; }
  int size() const { return int(members_.size()); }
  const Member& member(int rank) const { return members_[size_t(rank)]; }
  // Returns a member's rank in the job, by which error messages name it.
  int world_rank(int rank) const { return member(rank).world_rank; }

  // Begins and counts a collective. Until complete(), the death of any peer fails it on all ranks.
  void start(const Signature& signature) {
    in_collective_ = true;
    call(signature);
    own_->started.store(++operation_, std::memory_order_release);
  }
  void complete() {
    in_collective_ = false;
    own_->completed.store(operation_, std::memory_order_release);
  }
  virtual bool in_collective() const { return in_collective_; }
  // Whether this object is between start() and complete(). Unlike in_collective(), it is thread-safe.
  bool shows_collective() const { return own_->started.load() != own_->completed.load(); }
  // Records that all ranks have begun the current operation with this signature.
  virtual void agree(const Signature&) {}
  // Publishes that this rank is about to begin its next collective. Returns true if all others are known to be, or to
  // have begun it.
  virtual bool all_at_next() { return false; }
  // Returns how many collectives a rank has begun, if that is known.
  virtual std::optional<uint32_t> started(int rank) const;
  // Describes the current operation: "allreduce f32[8] sum (operation 3)".
  virtual std::string current() const;
  // Publishes the signature of an operation without counting it.
  void call(const Signature& signature) {
    current_ = signature;
    const auto words = std::bit_cast<std::array<uint64_t, 3>>(signature);
    for (size_t i = 0; i < 3; ++i) own_->last[i].store(words[i], std::memory_order_relaxed);
  }
  // Describes a rank's last call: "rank 2 last called allreduce f32[8] sum (operation 3)".
  virtual std::string status(int rank) const;
  // Returns what a timeout's message adds about an awaited rank: "; its data have stopped moving".
  virtual std::string activity(int /*rank*/) const { return ""; }

  // Whether the rank is known to have left the group voluntarily.
  virtual bool has_left(int rank) const { return rank == rank_ && left(); }
  // Whether the rank is known to have left, even if its last messages are still in flight.
  virtual bool has_closed(int rank) const { return has_left(rank); }
  // Whether this rank has called leave().
  bool left() const { return own_->left.load() != 0; }

  bool failed() const { return first_failure_->state.load(std::memory_order_acquire) == 2; }
  std::optional<Failure> failure() const;
  // Reports a failure to the peers, whose waits then raise it.
  virtual void announce(const Failure& failure) { record(failure); }
  // Tells the peers that this rank has left the group. Idempotent.
  virtual void leave() { own_->left.store(1); }

  // What a wait is for. While a Waiting guard lives, the wait is for a call that a peer's program has yet to make, and
  // the guard's creator must be able to resume it after a Suspension.
  enum class Awaited : uint8_t { data, arrival, message };
  struct Waiting {
    Waiting(Peers& of, Awaited awaited) : peers(of) { peers.awaited_ = awaited; }
    ~Waiting() { peers.awaited_ = Awaited::data; }
    Peers& peers;
  };
  Awaited awaited() const { return awaited_; }
  // Polls for interrupts. A transport's wait calls it at each periodic check, in place of poll_interrupt().
  void poll_long_wait() const;

  // Checks a wait for failures. It raises the group's failure, or PeerFailed if one of the `awaited` ranks is gone; for
  // {kAnySource}, if a peer has died or all have left. ready() is tested once more before raising.
  virtual void check(const std::vector<int>& awaited, const std::function<bool()>& ready);
  // Raises the group's failure, and PeerFailed if a peer has died, whoever is waited for.
  virtual void check_deaths(const std::function<bool()>& ready) { check({}, ready); }
  // Whether a wait has timed out, as asked at each periodic check. Over a network, the progress of any rank extends the
  // deadline.
  virtual bool is_overdue(Deadline deadline) { return deadline.passed(); }
  // Returns when point-to-point data last moved to and from the rank. Nothing counts while it is silent.
  virtual LastTransferTimes messages_moved(int /*rank*/) const { return {}; }
  // The start time of a wait, and how many collectives this rank had begun by then.
  struct WaitBegin {
    double time = 0;
    uint32_t collectives = 0;
  };
  // Returns when the rank last advanced in an operation that explains why it is late for this wait, or 0.
  virtual double advanced(int /*rank*/, WaitBegin, double /*timeout*/) const { return 0; }
  // Publishes, for ranks that wait for this one, when it began to wait for a message and when that last advanced.
  virtual void show_message(double /*awaited*/, double /*advanced*/) {}
  // Announces and raises the error of a wait for `awaited` that has timed out.
  [[noreturn]] virtual void expire(const std::vector<int>& awaited);
  // Makes these ranks a node of `group`, in which they are numbered `ranks`. Their waits then fail as the group's do.
  virtual void set_group(Peers* /*group*/, const std::vector<int>& /*ranks*/) {}
  // Sets the timeouts for unresponsive ranks. Without them, only the deadline reveals a stopped rank of this node
  // (SIGSTOP), and ranks of other nodes get their link's timeout.
  virtual void set_patience(const PeerTimeouts&) {}
  // Whether the peer's process is stopped (SIGSTOP, a debugger), as far as that is known.
  virtual bool stopped(int rank) const { return rank < 0; }
  // Returns a rank's own liveness, whatever else has failed. `gone` is certain. `silent` means unheard for longer than
  // the timeout, and ends once the rank is heard again.
  virtual ProcessLiveness life(int rank) { return has_left(rank) ? ProcessLiveness::gone : ProcessLiveness::alive; }
  // Returns the seconds for which a rank has been silent or stopped; 0 if it is not, infinite if it will never be heard
  // again.
  virtual double silence(int) { return 0; }
  // Returns the ranks of other nodes that are suspected or lost, as far as that is known without asking.
  virtual std::vector<int> suspects() const { return {}; }
  // Tells a rank that the others have agreed to go on without it, as soon as it can be reached and whatever this rank
  // does by then. On transports that never lose messages, the agreement's own messages do that.
  virtual void exclude(int) {}
  // Whether a peer has told this rank that it was excluded.
  virtual bool is_excluded() const { return false; }

 protected:
  // Keeps the status and the first failure in memory that the ranks share.
  Peers(int rank, std::vector<Member> members, PeerStatus* own, FirstFailure* first_failure);
  Failure end_of(int rank, const std::string& cause) const;
  // Stores the group's first failure. Returns false if there already is one.
  bool record(const Failure& failure);
  static bool is_any(const std::vector<int>& awaited) { return awaited.size() == 1 && awaited[0] == kAnySource; }
  // Formats ranks for an error message: "rank 2, 5" or "any rank".
  std::string names_of(const std::vector<int>& awaited) const;
  std::string status_of(int rank, const PeerStatus& status) const;
  // Announces a failure and raises the group's first one, which may be another rank's.
  [[noreturn]] void fail(const Failure& failure);

  uint32_t operation_ = 0;
  bool in_collective_ = false;

 private:
  const int rank_;
  const std::vector<Member> members_;
  Signature current_;
  Awaited awaited_ = Awaited::data;
  PeerStatus own_status_{};
  FirstFailure own_failure_{};
  PeerStatus* const own_;
  FirstFailure* const first_failure_;
};

}  // namespace pycoll

// What the ranks of a transport know of each other's life, beside the data: what each one is doing, who has left, and
// the first failure. By itself, Peers knows of this rank alone: a transport derives what it can find out about the
// others.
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

// Identity of a process: a pid alone can be given out again.
struct ProcessId {
  int pid = 0;           // 0: the rank is a thread of this process, or its process is not known
  uint64_t started = 0;  // clock ticks after boot
  uint32_t program = 0;  // It changes with exec. 0: not known
};

struct Member {
  int world_rank = 0;  // what messages call it, whatever its rank in this group is
  std::string host;
  ProcessId process;
  int weight = 1;  // its votes on who goes on after a partition
};

// What a rank shows of itself. Written by its owner alone; where memory is shared, others read it at any time.
struct alignas(64) PeerStatus {
  std::atomic<uint32_t> started;    // collective operations, counted from 1
  std::atomic<uint32_t> completed;  // of them
  std::atomic<uint32_t> left;       // 1 once the communicator was closed, or its process is exiting
  std::atomic<uint32_t> next;       // the one that it is about to start, see all_at_next()
  std::atomic<uint64_t> last[3];    // the signature of the last operation; send and recv are not counted

  // Read during a write it describes neither call, which is harmless.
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
enum class Life { alive, gone, stopped, silent };

// How a rank's end is told.
inline constexpr const char* kLeft = "left (its communicator was closed or its process is exiting)";
inline constexpr const char* kDied = "exited or was killed";

// How a group that goes on after losses bears with ranks that give no sign of life.
struct Patience {
  double stopped, silent;  // seconds, for a rank of this node and for one of another
  bool needs_quorum;       // A wait fails only where enough ranks hear each other to go on; else it waits for them.
};

// When data last arrived at a peer, and from it, as Deadline::now(); 0 if that is not known.
struct Moved {
  double sent = 0, received = 0;

  double last() const { return std::max(sent, received); }
};

class Peers {
 public:
  // Member i is rank i of the transport; `rank` is this one.
  Peers(int rank, std::vector<Member> members);
  Peers(const Peers&) = delete;
  Peers& operator=(const Peers&) = delete;
  virtual ~Peers() = default;

  int rank() const { return rank_; }
  int size() const { return int(members_.size()); }
  const Member& member(int rank) const { return members_[size_t(rank)]; }
  // What messages call a rank.
  int world_rank(int rank) const { return member(rank).world_rank; }

  // Collective operations are counted, and a peer's death during one is everybody's.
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
  // The same for any thread, of those that start() was called on.
  bool shows_collective() const { return own_->started.load() != own_->completed.load(); }
  // All ranks have begun the operation under way, as this one has.
  virtual void agree(const Signature&) {}
  // Shows that this rank is about to begin its next collective. True if all others are known to be, or to have begun
  // it.
  virtual bool all_at_next() { return false; }
  // How many a rank has begun, if that is known.
  virtual std::optional<uint32_t> started(int rank) const;
  // "allreduce f32[8] sum (operation 3)"
  virtual std::string current() const;
  // Of an operation that is not counted.
  void call(const Signature& signature) {
    current_ = signature;
    const auto words = std::bit_cast<std::array<uint64_t, 3>>(signature);
    for (size_t i = 0; i < 3; ++i) own_->last[i].store(words[i], std::memory_order_relaxed);
  }
  // "rank 2 last called allreduce f32[8] sum (operation 3)"
  virtual std::string status(int rank) const;
  // What a timeout's message adds about a rank that was waited for: "; its data have stopped moving"
  virtual std::string activity(int /*rank*/) const { return ""; }

  // True of a rank that takes part in nothing any more, by its own will, as far as that is known.
  virtual bool has_left(int rank) const { return rank == rank_ && left(); }
  // The same, also if what the rank has sent before is still on its way.
  virtual bool has_closed(int rank) const { return has_left(rank); }
  // True once leave() was called.
  bool left() const { return own_->left.load() != 0; }

  bool failed() const { return first_failure_->state.load(std::memory_order_acquire) == 2; }
  std::optional<Failure> failure() const;
  // Tells the peers, whose waits raise it.
  virtual void announce(const Failure& failure) { record(failure); }
  // Tells the peers that this rank takes part in nothing any more. Idempotent.
  virtual void leave() { own_->left.store(1); }

  // While this lives, the transport's wait is for something that a peer's program has yet to call. Whoever makes it
  // must be able to resume the wait after a Suspension.
  enum class Awaited : uint8_t { data, arrival, message };
  struct Waiting {
    Waiting(Peers& of, Awaited awaited) : peers(of) { peers.awaited_ = awaited; }
    ~Waiting() { peers.awaited_ = Awaited::data; }
    Peers& peers;
  };
  Awaited awaited() const { return awaited_; }
  // A transport's wait calls this with each look around, in place of poll_interrupt().
  void poll_long_wait() const;

  // One look around: raises the group's failure, and PeerFailed if the wait for the ranks `awaited` cannot end because
  // a rank is gone; of {kAnySource}, because a peer has died or all have left. ready() is looked at once more before
  // that.
  virtual void check(const std::vector<int>& awaited, const std::function<bool()>& ready);
  // Raises the group's failure, and PeerFailed if a peer has died, whoever is waited for.
  virtual void check_deaths(const std::function<bool()>& ready) { check({}, ready); }
  // Whether a wait is to expire, at each look around. Over a network, the progress of any rank extends the deadline.
  virtual bool is_overdue(Deadline deadline) { return deadline.passed(); }
  // The users' messages between this rank and that one. Nothing counts while it is silent.
  virtual Moved messages_moved(int /*rank*/) const { return {}; }
  // When a wait began, and how many collectives this rank had begun then.
  struct WaitBegin {
    double time = 0;
    uint32_t collectives = 0;
  };
  // When the rank was last known to advance in an operation that explains why it is late for such a wait; else 0.
  virtual double advanced(int /*rank*/, WaitBegin, double /*timeout*/) const { return 0; }
  // For those who wait for this rank: a message that it has waited for since then has advanced.
  virtual void show_message(double /*awaited*/, double /*advanced*/) {}
  // What to raise when a wait for `awaited` is overdue, once all have been told.
  [[noreturn]] virtual void expire(const std::vector<int>& awaited);
  // These ranks are a node of `group`, in which they have the numbers `ranks`. Their waits then fail as the group's do.
  virtual void set_group(Peers* /*group*/, const std::vector<int>& /*ranks*/) {}
  // Without it only the deadline tells of a rank of this node that is stopped (SIGSTOP), and ranks of other nodes get
  // the patience of their link.
  virtual void set_patience(const Patience&) {}
  // True if the peer's process is stopped (SIGSTOP, a debugger), as far as that is known.
  virtual bool stopped(int rank) const { return rank < 0; }
  // What is known of a rank by itself, whatever has failed. gone: that is certain. silent: for longer than the
  // patience; it is alive again once it is heard again.
  virtual Life life(int rank) { return has_left(rank) ? Life::gone : Life::alive; }
  // Seconds for which a rank has been silent or stopped; 0 if it is not, infinite if it will never be heard again.
  virtual double silence(int) { return 0; }
  // The ranks of other nodes that are suspected or lost, as far as that is known without asking.
  virtual std::vector<int> suspects() const { return {}; }
  // The others have agreed to go on without the rank. It is told as soon as it can be reached, whatever this one does
  // by then. Where messages always arrive, those of the agreement do that.
  virtual void exclude(int) {}
  // Whether a peer has told this rank so.
  virtual bool is_excluded() const { return false; }

 protected:
  // For those whose status and failure lie in memory that ranks share.
  Peers(int rank, std::vector<Member> members, PeerStatus* own, FirstFailure* first_failure);
  Failure end_of(int rank, const std::string& how) const;
  // False if another failure was first.
  bool record(const Failure& failure);
  static bool is_any(const std::vector<int>& awaited) { return awaited.size() == 1 && awaited[0] == kAnySource; }
  // "rank 2, 5", "any rank"
  std::string names_of(const std::vector<int>& awaited) const;
  std::string status_of(int rank, const PeerStatus& status) const;
  // Announces it and raises the first failure, which may be another's.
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

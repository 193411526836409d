// Lets queued collectives begin while earlier ones wait for the network. See docs/reference/collectives.md.
//
// Each has a tag of its own, so its messages meet only those of the same call on other ranks, whether those overlap it
// or not. So each rank decides for itself which calls overlap.
//
// The oldest call goes first. To a distant peer, TCP sends a later call's data only while no older call has any
// waiting. On any link, overlap_window() limits the bytes of the later calls.
#pragma once
#include <deque>
#include <memory>
#include <vector>

#include "comm/footprint.h"
#include "comm/overlap/fiber_call.h"

namespace pycoll {

class Overlap {
 public:
  // The arrays of the calls in flight have at most this many bytes together.
  static constexpr size_t kMostArrayBytes = 64 << 20;

  // `planning` is that of the calls that run in turn, and must outlive this object. `routes` has a node only if that
  // has several ranks, and there are other nodes.
  Overlap(Routes routes, const Planning& planning, std::vector<int> node_of)
      : routes_(routes), planning_(planning), node_of_(std::move(node_of)) {}

  // Whether the call may begin now. If so, begin() has to follow.
  bool admit(const Call& call);
  void begin(Call& call, std::shared_ptr<Work> work, uint32_t tag, Deadline deadline);

  bool is_empty() const { return running_.empty(); }
  const FiberCall& oldest() const { return *running_.front().slot->fiber; }
  bool has_oldest_ended() const { return oldest().has_ended(); }
  // Waits until a call can continue or is_interrupted(), and resumes the calls that are ready. The deadline is the
  // oldest call's.
  void advance(const std::function<bool()>& is_interrupted, Deadline deadline);
  // Takes the oldest call, which has ended. Its fiber is valid until the next admit().
  FiberCall& pop();
  // Makes all unfinished calls raise `error`, after the transports have been abandoned.
  void fail(std::exception_ptr error);
  // Frees the fibers and their scratch memory. No call may be in flight.
  void release_buffers() { slots_.clear(); }

 private:
  struct Slot {
    std::unique_ptr<FiberCall> fiber;
    size_t largest = 0;  // bytes of the arrays that its scratch memory has served
    bool is_free = true;
  };
  struct Running {
    Slot* slot;
    Footprint footprint;
    size_t array_bytes, wire_bytes;
  };

  // Whether the newest call still waits for its input. No other may pass it, since the trace numbers calls as they
  // start.
  bool awaits_device() const { return !is_empty() && running_.back().slot->fiber->awaits_device(); }
  bool needs_turn(const Call& call) const;
  bool suits_fiber_device(const Call& call) const;
  bool reserve_for(const Call& call);
  Slot& slot_for(size_t array_bytes);
  void show_agreement();

  const Routes routes_;
  const Planning& planning_;
  const std::vector<int> node_of_;
  std::deque<Slot> slots_;
  std::deque<Running> running_;
  std::optional<Running> admitted_;
  const Call* refused_ = nullptr;    // the call that admit() has refused since the last pop()
  bool is_agreement_shown_ = false;  // Whether the peers have been told that the ranks agree on the oldest call.
  std::exception_ptr failure_;
};

}  // namespace pycoll

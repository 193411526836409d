// Attributes the time of the current collective to phases. Kernels and transports report it through a thread-local.
#pragma once
#include <atomic>
#include <vector>

#include "trace/event.h"

namespace pycoll::trace {

class Phases {
 public:
  // The phases of this thread's collective. It is null if there is none, or if that is so short that reading the clock
  // would show.
  static constinit thread_local Phases* current;

  void begin(const Event& event);
  Event& event() { return event_; }
  // Ends the collective, and returns its transfers that carried data.
  const std::vector<Transfer>& end();

  // Returns a clock that excludes the time given to add(), so that a nested phase is not counted twice.
  Ticks clock() const { return ticks() - counted_; }
  void add(Phase phase, Ticks span) {
    event_[phase] += span;
    counted_ += span;
  }
  // Adds nanoseconds of processor time in encode and decode.
  void add_codec_time(int64_t nanoseconds) { codec_time_ += nanoseconds; }
  int64_t codec_time() const { return codec_time_; }
  // Excludes time in which the collective was suspended, while the thread ran others or waited for older ones.
  void exclude(Ticks span);
  Ticks excluded() const { return excluded_; }
  // Records that all ranks have arrived, and counts the waits so far as arrival time.
  void all_came();

  void posted(int peer, bool incoming, size_t bytes);
  void begin_wait(int peer);
  // Ends a wait. `peer` is the rank that it turned out to be for.
  void end_wait(int peer);
  // Attributes the wait that has just ended to a message from `peer`.
  void received(int peer);
  // Returns the peer that is being waited for. Any thread may call it.
  int awaiting() const { return awaiting_.load(std::memory_order_relaxed); }

 private:
  Transfer* transfer(int peer, bool incoming);

  Event event_;
  Ticks counted_ = 0, excluded_ = 0, met_ = 0, longest_ = 0;
  Ticks wait_begin_ = 0, wait_end_ = 0;
  int64_t codec_time_ = 0;
  std::atomic<int> awaiting_{kNobody};
  std::vector<Transfer> transfers_;
};

// A guard that attributes its lifetime to a phase.
class Span {
 public:
  explicit Span(Phase phase) : phase_(phase), begin_(phases_ ? phases_->clock() : 0) {}
  ~Span() {
    if (phases_) phases_->add(phase_, phases_->clock() - begin_);
  }

 private:
  Phases* const phases_ = Phases::current;
  const Phase phase_;
  const Ticks begin_;
};

}  // namespace pycoll::trace

// Where the time of the collective under way goes. Kernels and transports say so without knowing whose it is.
#pragma once
#include <atomic>
#include <vector>

#include "trace/event.h"

namespace pycoll::trace {

class Phases {
 public:
  // Of this thread's collective. Null if there is none, or it is so short that reading the clock would show.
  static constinit thread_local Phases* current;

  void begin(const Event& event);
  Event& event() { return event_; }
  // Those that had data.
  const std::vector<Transfer>& end();

  // Stands still for the time that add() is given: so a phase within another is not counted twice.
  Ticks clock() const { return ticks() - counted_; }
  void add(Phase phase, Ticks span) {
    event_[phase] += span;
    counted_ += span;
  }
  // Nanoseconds of processor time in encode and decode.
  void add_codec_time(int64_t nanoseconds) { codec_time_ += nanoseconds; }
  int64_t codec_time() const { return codec_time_; }
  // The collective has been suspended for so long, while the thread ran others or waited for older ones.
  void exclude(Ticks span);
  Ticks excluded() const { return excluded_; }
  // All ranks have come: the waits so far were for that.
  void all_came();

  void posted(int peer, bool incoming, size_t bytes);
  void begin_wait(int peer);
  // peer: who it turned out to be.
  void end_wait(int peer);
  // The wait that has just ended was for a message from there.
  void received(int peer);
  // For any thread.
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

// Its lifetime is spent in a phase.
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

// The events of one communicator on one rank: the one source of timelines, metrics and flight records.
//
// Written by whichever thread runs the communicator's operations, without a lock; read by any, also after the
// communicator is gone. A short collective reads the clock twice, and counts entirely as arrival time.
#pragma once
#include <exception>
#include <string>
#include <utility>

#include "trace/phases.h"
#include "trace/ring.h"
#include "trace/totals.h"

namespace pycoll::trace {

class Trace {
 public:
  static constexpr size_t kMostOpen = 16;  // collectives that have begun and not ended

  // Creates a trace of `capacity` events. `ranks` exceeds every member's world rank.
  Trace(size_t capacity, size_t ranks) : events_(capacity), transfers_(2 * capacity), totals_(ranks) {
    events_.touch(128 << 10);  // for the first thousand events
  }

  // ---- A collective, in this order

  // Begins a collective, which is counted and visible to readers from now on.
  void begin(const Signature& signature, Ticks started) {
    signature_ = std::bit_cast<SignatureWords>(signature);
    started_ = started;
    begun_.push_words(signature_[0], signature_[1], signature_[2], started);
    late_ = kNobody;
  }
  // Starts timing the phases, which a short collective skips. `codec` is "" if there is none.
  void time_phases(Algo algo, const std::string& codec);
  // Corrects the algorithm, if another one runs than time_phases() was told.
  void set_algorithm(Algo algo) {
    if (timed_) timed_->event().algo = algo;
  }
  void all_came(int last) {
    late_ = last;
    if (!timed_) return;
    timed_->all_came();
    timed_->event().late = last;
  }
  // Makes another of the overlapping collectives the current one, and returns the former; either may be null.
  // Overlapping collectives are always timed, and end in order.
  Phases* switch_to(Phases* collective) {
    Phases::current = collective;
    return std::exchange(timed_, collective);
  }
  // Ends the current collective, if there is one. `enqueued` is 0 if it ran on the program's thread, which it blocked.
  [[gnu::always_inline]] void end(Outcome outcome, Ticks enqueued, Ticks blocked, uint64_t wire_bytes) {
    if (timed_) return end_timed(outcome, enqueued, blocked, wire_bytes);
    const uint64_t sequence = begun();
    if (sequence == ended_.load(std::memory_order_relaxed)) return;
    if (!enqueued) enqueued = blocked = started_;
    const Ticks ended = ticks(), time = ended - started_;
    events_.push_words(signature_[0], signature_[1], signature_[2], sequence, enqueued, started_, blocked, ended, time,
                       0, 0, 0, 0, wire_bytes, peers_word(late_, kNobody), last_word(0, Algo::direct, outcome));
    totals_.select(signature_, 0, Algo::direct);
    totals_.add_call(wire_bytes, time, blocked ? ended - blocked : 0);
    totals_.add_arrival(late_, time);
    ended_.store(sequence, std::memory_order_release);
  }

  // ---- All else

  // Records a send or receive that has ended.
  void add(const Event& event);
  // Publishes a message for which the program has been waiting a while. An Event without a kind clears it.
  void show_message(const Event& event) { message_.push(event); }
  // Stores the error's text, and rings the alarm.
  void note_failure(const std::exception_ptr& error);

  std::atomic<int> queued{0};             // calls that wait for the engine's thread
  std::atomic<uint64_t> asynchronous{0};  // the sequence of the oldest collective on that thread
  std::atomic<Ticks> blocked_since{0};    // since when the program has waited for such a call, or 0
  std::atomic<bool> closed{false};
  bool paused = false;  // Collectives are not traced, in order to measure the cost of tracing.

  // ---- Reading

  const Ring<Event>& events() const { return events_; }
  const Ring<Transfer>& transfers() const { return transfers_; }
  const Totals& totals() const { return totals_; }
  // These count the collectives that have begun, and ended.
  uint64_t begun() const { return begun_.written(); }
  uint64_t ended() const { return ended_.load(std::memory_order_acquire); }
  // Returns the collectives that have begun and not ended, and the message published by show_message().
  std::vector<Event> under_way() const;
  // Returns the codec names that Event::codec indexes. The first is "".
  std::vector<std::string> codecs() const;
  struct LastFailure {
    std::string sentence;
    int culprit = kNobody;
    bool fatal = false;
    int64_t at = 0;  // raw_nanoseconds()
  };
  LastFailure failure() const;

 private:
  struct Beginning {
    Signature signature;
    Ticks started;
  };

  size_t place_of(uint64_t sequence) const {
    return (sequence - first_open_.load(std::memory_order_relaxed)) % kMostOpen;
  }
  uint32_t index_of(const std::string& codec);
  void end_timed(Outcome outcome, Ticks enqueued, Ticks blocked, uint64_t wire_bytes);

  // The state of the current collective.
  SignatureWords signature_{};
  Ticks started_ = 0;
  int late_ = kNobody;
  Phases* timed_ = nullptr;

  std::atomic<uint64_t> ended_{0};  // collectives
  Ring<Beginning> begun_{kMostOpen + 2};
  Ring<Event> events_, message_{3};
  Ring<Transfer> transfers_;
  Totals totals_;
  // The phases of open collectives, used in rotation. A lone one takes the first, which is likely to be in the cache.
  std::array<Phases, kMostOpen> phases_;
  std::atomic<uint64_t> first_open_{0};  // the sequence that has taken the first
  mutable std::mutex mutex_;             // for changes to what follows, and for readers
  std::vector<std::string> codecs_{""};
  LastFailure failure_;
};

// Returns the outcome of an operation that has raised `error`.
Outcome outcome_of(const std::exception_ptr& error);

}  // namespace pycoll::trace

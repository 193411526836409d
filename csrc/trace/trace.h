// The events of one communicator on one rank: the one source of timelines, metrics and flight records.
//
// Written by whichever thread runs the communicator's operations, without a lock; read by any, also after the
// communicator is gone. A short collective reads the clock twice, and is all arrival.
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

  // ranks: more than any member's number in the job.
  Trace(size_t capacity, size_t ranks) : events_(capacity), transfers_(2 * capacity), totals_(ranks) {
    events_.touch(128 << 10);  // for the first thousand events
  }

  // ---- A collective, in this order

  // From here on it counts, and others see it.
  void begin(const Signature& signature, Ticks started) {
    signature_ = std::bit_cast<SignatureWords>(signature);
    started_ = started;
    begun_.push_words(signature_[0], signature_[1], signature_[2], started);
    late_ = kNobody;
  }
  // Unless it is short. codec: "" if it has none.
  void time_phases(Algo algo, const std::string& codec);
  // Where another one runs than time_phases() was told.
  void set_algorithm(Algo algo) {
    if (timed_) timed_->event().algo = algo;
  }
  void all_came(int last) {
    late_ = last;
    if (!timed_) return;
    timed_->all_came();
    timed_->event().late = last;
  }
  // Collectives that overlap are timed, and end in order. This changes the one that the other functions are about, and
  // returns the former. Either may be null.
  Phases* switch_to(Phases* collective) {
    Phases::current = collective;
    return std::exchange(timed_, collective);
  }
  // Does nothing unless one has begun. enqueued: 0 if it has run on the program's thread, which was blocked all along.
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

  // A send or receive that has ended.
  void add(const Event& event);
  // One that the program has been waiting for a while; an Event of no kind: there is none any more.
  void show_message(const Event& event) { message_.push(event); }
  // Keeps the sentence, and rings the alarm.
  void note_failure(const std::exception_ptr& error);

  std::atomic<int> queued{0};             // calls that wait for the engine's thread
  std::atomic<uint64_t> asynchronous{0};  // the sequence of the oldest collective on that thread
  std::atomic<Ticks> blocked_since{0};    // the program waits for one of these calls; 0: it does not
  std::atomic<bool> closed{false};
  bool paused = false;  // collectives are left out: for measuring what all this costs

  // ---- Reading

  const Ring<Event>& events() const { return events_; }
  const Ring<Transfer>& transfers() const { return transfers_; }
  const Totals& totals() const { return totals_; }
  // Collectives so far.
  uint64_t begun() const { return begun_.written(); }
  uint64_t ended() const { return ended_.load(std::memory_order_acquire); }
  // The collectives that have begun and not ended, and the message that is shown.
  std::vector<Event> under_way() const;
  // The first is "".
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

  // Of the collective under way.
  SignatureWords signature_{};
  Ticks started_ = 0;
  int late_ = kNobody;
  Phases* timed_ = nullptr;

  std::atomic<uint64_t> ended_{0};  // collectives
  Ring<Beginning> begun_{kMostOpen + 2};
  Ring<Event> events_, message_{3};
  Ring<Transfer> transfers_;
  Totals totals_;
  // Open collectives take these in turn. One that is alone takes the first, which is likely to be in the cache.
  std::array<Phases, kMostOpen> phases_;
  std::atomic<uint64_t> first_open_{0};  // the sequence that has taken the first
  mutable std::mutex mutex_;             // for changes to what follows, and for readers
  std::vector<std::string> codecs_{""};
  LastFailure failure_;
};

// Of an operation that has raised this.
Outcome outcome_of(const std::exception_ptr& error);

}  // namespace pycoll::trace

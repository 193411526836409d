// The events of one communicator on one rank: the one source of timelines, metrics and flight records.
//
// Written by whichever thread runs the communicator's operations, without a lock; read by any, also after the
// communicator is gone. A short collective reads the clock twice, and is all arrival.
#pragma once
#include <exception>
#include <string>

#include "trace/phases.h"
#include "trace/ring.h"
#include "trace/totals.h"

namespace pycoll::trace {

class Trace {
 public:
  // ranks: more than any member's number in the job.
  Trace(size_t capacity, size_t ranks) : events_(capacity), transfers_(2 * capacity), totals_(ranks) {}

  // ---- A collective, in this order

  // enqueued: 0 if the program waits for it from the start.
  void start(Ticks enqueued) {
    event_.started = ticks();
    event_.enqueued = enqueued ? enqueued : event_.started;
  }
  void set_codec(const std::string& description);
  // From here on it counts, and others see it.
  void show(const Signature& signature, Algo algo) {
    event_.signature = signature;
    event_.algo = algo;
    event_.outcome = Outcome::under_way;
    begun_.push({signature, ++event_.sequence, event_.started});
  }
  // Unless it is short.
  void time_phases() {
    timed_ = true;
    phases_.begin();
  }
  void all_came(int last) {
    if (timed_) phases_.all_came();
    event_.late = last;
  }
  void end(Outcome outcome, Ticks blocked, uint64_t wire_bytes);
  Ticks started() const { return event_.started; }

  // ---- All else

  // A send or receive that has ended.
  void add_message(const Event& event);
  // One that the program has been waiting for a while; an Event of no kind: there is none any more.
  void show_message(const Event& event) { message_.push(event); }
  // Keeps the sentence, and rings the alarm.
  void note_failure(const std::exception_ptr& error);

  std::atomic<int> queued{0};  // calls that wait for the engine's thread
  std::atomic<bool> closed{false};
  bool paused = false;  // collectives are left out: for measuring what all this costs

  // ---- Reading

  const Ring<Event>& events() const { return events_; }
  const Ring<Transfer>& transfers() const { return transfers_; }
  const Totals& totals() const { return totals_; }
  // Collectives so far.
  uint64_t begun() const { return begun_.written(); }
  // The collective that has begun and not ended, and the message that is shown.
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
    uint64_t sequence;
    Ticks started;
  };

  Event event_{.signature = {}, .outcome = Outcome::done};  // of the collective under way
  bool timed_ = false;
  std::atomic<uint64_t> ended_{0};  // collectives
  Ring<Beginning> begun_{3};
  Ring<Event> events_, message_{3};
  Ring<Transfer> transfers_;
  Totals totals_;
  Phases phases_{event_};
  mutable std::mutex mutex_;  // for changes to what follows, and for readers
  std::vector<std::string> codecs_{""};
  LastFailure failure_;
};

// Of an operation that has raised this.
Outcome outcome_of(const std::exception_ptr& error);

}  // namespace pycoll::trace

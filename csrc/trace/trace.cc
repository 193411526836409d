#include "trace/trace.h"

#include "core/failure.h"
#include "trace/alarm.h"

namespace pycoll::trace {

uint32_t Trace::index_of(const std::string& codec) {
  const auto found = std::find(codecs_.begin(), codecs_.end(), codec);
  if (found != codecs_.end()) return uint32_t(found - codecs_.begin());
  // A schedule may make a new one for every step: then they go by their first word.
  constexpr size_t kMostCodecs = 32;
  const size_t space = codec.find(' ');
  if (codecs_.size() >= kMostCodecs && space != codec.npos) return index_of(codec.substr(0, space));
  const std::lock_guard lock(mutex_);
  codecs_.push_back(codec);
  return uint32_t(codecs_.size() - 1);
}

void Trace::time_phases(Algo algo, const std::string& codec) {
  const auto& [signature, sequence, started] = beginning_;
  event_ = {.signature = signature, .sequence = sequence, .started = started, .codec = index_of(codec), .algo = algo};
  timed_ = true;
  phases_.begin();
}

// Flattened, so that a short collective's event goes from registers into the ring, and its zeros cost nothing.
[[gnu::flatten]] void Trace::end(Outcome outcome, Ticks enqueued, Ticks blocked, uint64_t wire_bytes) {
  if (beginning_.sequence == ended_.load(std::memory_order_relaxed)) return;
  const auto finish = [&](Event event, Ticks now) {
    event.enqueued = enqueued ? enqueued : event.started;
    event.blocked = enqueued ? blocked : event.started;
    event.ended = now;
    event.wire_bytes = wire_bytes;
    event.outcome = outcome;
    events_.push(event);
    totals_.add(event);
    ended_.store(event.sequence, std::memory_order_release);
  };
  if (timed_) {
    end_phases();
    return finish(event_, ticks());
  }
  const auto& [signature, sequence, started] = beginning_;
  const Ticks now = ticks();
  finish({.signature = signature,
          .sequence = sequence,
          .started = started,
          .phases = {now - started},
          .late = late_,
          .algo = Algo::direct},
         now);
}

[[gnu::noinline]] void Trace::end_phases() {
  timed_ = false;
  for (const Transfer& transfer : phases_.end()) transfers_.push(transfer);
}

void Trace::add_message(const Event& event) {
  events_.push(event);
  totals_.add(event);
}

void Trace::note_failure(const std::exception_ptr& error) {
  const Failure failure = Failure::from(error);
  try {
    std::rethrow_exception(error);
  } catch (const std::exception& raised) {
    const std::lock_guard lock(mutex_);
    if (failure_.fatal) return;
    failure_ = {raised.what(), failure.rank, failure.kind != Failure::Kind::none, raw_nanoseconds()};
  }
  ring_alarm(Alarm::failure);
}

std::vector<Event> Trace::under_way() const {
  std::vector<Event> found;
  for (const Beginning& last : begun_.read(ended_.load(std::memory_order_acquire), 1).records)
    found.push_back({.signature = last.signature,
                     .sequence = last.sequence,
                     .enqueued = last.started,
                     .started = last.started,
                     .awaited = phases_.awaiting()});
  for (const Event& message : message_.read(0, 1).records)
    if (message.signature.kind != Kind::none) found.push_back(message);
  return found;
}

std::vector<std::string> Trace::codecs() const {
  const std::lock_guard lock(mutex_);
  return codecs_;
}

Trace::LastFailure Trace::failure() const {
  const std::lock_guard lock(mutex_);
  return failure_;
}

Outcome outcome_of(const std::exception_ptr& error) {
  if (!error) return Outcome::done;
  return Failure::from(error).kind == Failure::Kind::none ? Outcome::refused : Outcome::failed;
}

}  // namespace pycoll::trace

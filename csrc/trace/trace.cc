#include "trace/trace.h"

#include "core/failure.h"
#include "trace/alarm.h"

namespace pycoll::trace {

void Trace::set_codec(const std::string& description) {
  // A schedule may make a new one for every step: then they go by their first word.
  constexpr size_t kMostCodecs = 32;
  const auto index_of = [&](const std::string& name) {
    return uint32_t(std::find(codecs_.begin(), codecs_.end(), name) - codecs_.begin());
  };
  if ((event_.codec = index_of(description)) < codecs_.size()) return;
  const std::string name = codecs_.size() < kMostCodecs ? description : description.substr(0, description.find(' '));
  if ((event_.codec = index_of(name)) < codecs_.size()) return;
  const std::lock_guard lock(mutex_);
  codecs_.push_back(name);
}

void Trace::end(Outcome outcome, Ticks blocked, uint64_t wire_bytes) {
  if (event_.outcome != Outcome::under_way) return;  // it was never shown
  if (timed_)
    for (const Transfer& transfer : phases_.end()) transfers_.push(transfer);
  event_.ended = ticks();
  if (!timed_) event_[Phase::arrival] = event_.ended - event_.started;
  event_.blocked = blocked;
  event_.wire_bytes = wire_bytes;
  event_.outcome = outcome;
  events_.push(event_);
  totals_.add(event_);
  ended_.store(event_.sequence, std::memory_order_release);
  timed_ = false;
  event_.phases = {};
  event_.late = event_.awaited = kNobody;
  event_.codec = 0;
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

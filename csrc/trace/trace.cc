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
  event_ = {.signature = std::bit_cast<Signature>(signature_),
            .sequence = begun(),
            .started = started_,
            .codec = index_of(codec),
            .algo = algo};
  timed_ = true;
  phases_.begin();
}

void Trace::end_timed(Outcome outcome, Ticks enqueued, Ticks blocked, uint64_t wire_bytes) {
  timed_ = false;
  for (const Transfer& transfer : phases_.end()) transfers_.push(transfer);
  event_.outcome = outcome;
  event_.enqueued = enqueued;
  event_.blocked = blocked;
  event_.wire_bytes = wire_bytes;
  event_.ended = ticks();
  add(event_);
  totals_.add_codec_time(phases_.codec_time());
}

void Trace::add(const Event& event) {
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
  const auto open = begun_.read(ended_.load(std::memory_order_acquire), 1);
  for (const Beginning& last : open.records)
    found.push_back({.signature = last.signature,
                     .sequence = open.next,
                     .enqueued = last.started,
                     .started = last.started,
                     .blocked = asynchronous == open.next ? blocked_since.load() : last.started,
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

#include "trace/trace.h"

#include "core/failure.h"
#include "trace/alarm.h"

namespace pycoll::trace {

uint32_t Trace::index_of(const std::string& codec) {
  const auto found = std::find(codecs_.begin(), codecs_.end(), codec);
  if (found != codecs_.end()) return uint32_t(found - codecs_.begin());
  // A schedule may create a new codec for every step, so beyond this many only a name's first word counts.
  constexpr size_t kMostCodecs = 32;
  const size_t space = codec.find(' ');
  if (codecs_.size() >= kMostCodecs && space != codec.npos) return index_of(codec.substr(0, space));
  const std::lock_guard lock(mutex_);
  codecs_.push_back(codec);
  return uint32_t(codecs_.size() - 1);
}

void Trace::time_phases(Algo algo, const std::string& codec) {
  if (begun() == ended() + 1) first_open_.store(begun(), std::memory_order_relaxed);
  const uint32_t index = index_of(codec);
  timed_ = &phases_[place_of(begun())];
  timed_->begin({.signature = std::bit_cast<Signature>(signature_),
                 .sequence = begun(),
                 .started = started_,
                 .codec = index,
                 .algo = algo});
}

void Trace::end_timed(Outcome outcome, Ticks enqueued, Ticks blocked, uint64_t wire_bytes) {
  Phases& phases = *std::exchange(timed_, nullptr);
  for (const Transfer& transfer : phases.end()) transfers_.push(transfer);
  Event& event = phases.event();
  event.outcome = outcome;
  event.enqueued = enqueued ? enqueued : event.started;
  event.blocked = enqueued ? blocked : event.started;
  event.wire_bytes = wire_bytes;
  event.ended = ticks();
  totals_.add(event, phases.excluded());
  totals_.add_codec_time(phases.codec_time());
  event[Phase::wait] += phases.excluded();
  events_.push(event);
  ended_.store(event.sequence, std::memory_order_release);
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
  const auto open = begun_.read(ended(), kMostOpen);
  uint64_t sequence = open.next - open.records.size();
  for (const Beginning& each : open.records) {
    ++sequence;
    found.push_back({.signature = each.signature,
                     .sequence = sequence,
                     .enqueued = each.started,
                     .started = each.started,
                     .blocked = !found.empty()             ? 0
                                : asynchronous == sequence ? blocked_since.load()
                                                           : each.started,
                     .awaited = phases_[place_of(sequence)].awaiting()});
  }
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

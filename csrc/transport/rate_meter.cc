#include "transport/rate_meter.h"

#include <algorithm>

namespace pycoll {
namespace {

// A sample has at least this many bytes, and takes at least this share of a round trip. A smaller one would show a rate
// limiter's burst, or the error of the round trip.
constexpr uint64_t kLeastBytes = 40 << 10;
constexpr double kLeastTrips = 0.125;
// Samples begin at most this often per round trip, and at one of the last kMarks such moments.
constexpr double kMarksPerTrip = 4;
constexpr size_t kMarks = 64;
// A queue delays packets by this share of the round trip, and for longer than a delayed acknowledgement does.
constexpr double kQueuedTrips = 0.25, kDelayedAck = 0.045;

}  // namespace

void RateMeter::give(uint64_t bytes, double round_trip, double now) {
  if (round_trip > 0 && (round_trip_ == 0 || round_trip < round_trip_)) round_trip_ = round_trip;
  if (marks_.empty() || now - marks_.back().time >= round_trip_ / kMarksPerTrip) marks_.push_back({now, given_});
  given_ += bytes;
}

void RateMeter::arrive(uint64_t bytes, double queueing, double now) {
  arrived_ += bytes;
  while (marks_.size() > kMarks && marks_[kMarks].given < arrived_) marks_.pop_front();
  if (round_trip_ == 0) return;
  double best = 0;
  for (const Mark& mark : marks_) {
    if (mark.given + kLeastBytes > arrived_) break;
    const double seconds = std::max(now - mark.time - round_trip_, kLeastTrips * round_trip_);
    best = std::max(best, double(arrived_ - mark.given) / seconds);
  }
  rate_ = std::max(rate_, best);
  if (queueing > std::max(kQueuedTrips * round_trip_, kDelayedAck)) queued_rate_ = std::max(queued_rate_, best);
}

}  // namespace pycoll

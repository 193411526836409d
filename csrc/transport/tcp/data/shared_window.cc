#include "transport/tcp/data/shared_window.h"

#include <algorithm>

namespace pycoll::tcp {
namespace {

// The window's size in round trips. After a pause, one passes before the first acknowledgement; the rest is queued.
constexpr double kTargetTrips = 2.5;
constexpr double kScheduling = 0.01;  // seconds by which a rank's poll may be late
constexpr double kSmallestWindow = 64 << 10;
// In a window of this many bytes, in all and for each peer, the connections have enough packets in flight to find their
// shares. A limit would only keep them from it.
constexpr double kOpenWindow = 512 << 10, kOpenPerPeer = 64 << 10;
// A link that may be much faster than expected is only watched for this many samples. A limit on its connections' start
// would leave them with low estimates for long.
constexpr int kTrials = 4;
// A window that arrives within this many round trips has met no queue, and grows at once. Other samples get only this
// weight, because acknowledgements that have queued behind the peers' own data arrive in bursts.
constexpr double kUnqueuedTrips = 1.25, kSampleWeight = 0.25;
// A peer that takes nothing for this many times the target is not waited for. Its bytes are not on the link.
constexpr double kStalledTargets = 2;
// Bytes leave at this multiple of the metered rate, which can therefore still rise, after a burst of this share of a
// round trip.
constexpr double kPacingGain = 1.25, kBurstTrips = 0.25;

}  // namespace

// The expected rate is rounded, so the window starts at half of it.
void SharedWindow::expect(double rate, double round_trip, bool is_lower_bound) {
  lengthen(round_trip);
  const bool is_metered = is_lower_bound && meter_ && meter_->is_full();
  least_ = std::max(kSmallestWindow, (is_metered ? meter_->rate() : rate) * target_ / 2);
  if (rate != expected_ || is_metered != is_metered_) {
    window_ = least_;
    trials_ = is_lower_bound && !is_metered ? kTrials : 0;
  }
  expected_ = rate, is_metered_ = is_metered;
  window_ = std::max(window_, least_);
}

// The expected round trip is rounded down, so the longest of the senders' counts.
void SharedWindow::lengthen(double round_trip) {
  round_trip_ = std::max(round_trip_, round_trip);
  target_ = kTargetTrips * round_trip_ + kScheduling;
}

bool SharedWindow::admit(Sender& sender, size_t bytes, double now) {
  if (in_flight_ >= window_ && !is_open()) refresh(now);
  if (!has_room(sender, now) || (has_waiting() && waiting_.front() != &sender)) {
    if (std::ranges::find(waiting_, &sender) == waiting_.end()) waiting_.push_back(&sender);
    return false;
  }
  if (has_waiting()) waiting_.pop_front();
  if (std::ranges::find(accounts_, &sender, &Account::sender) == accounts_.end())
    accounts_.push_back({&sender, sender.backlog().arrived, 0, now});
  in_flight_ += double(bytes);
  if (is_metered_) {
    const double burst = kBurstTrips * round_trip_;  // A single peer is not paced, so its debt is capped too.
    next_release_ =
        std::clamp(next_release_, now - burst, now + burst) + double(bytes) / (kPacingGain * meter_->rate());
  }
  return true;
}

void SharedWindow::resume(double now) {
  refresh(now);
  while (has_waiting() && has_room(*waiting_.front(), now)) {
    Sender* const next = waiting_.front();
    const double before = in_flight_;
    next->write();
    // Its connections take nothing now, and it asks again when they do.
    if (in_flight_ == before && has_waiting() && waiting_.front() == next) waiting_.pop_front();
  }
}

double SharedWindow::delay(double now) const {
  const double longest = kStalledTargets * target_;
  const bool is_limiting = trials_ == 0 && !is_open() && (timed_ > 0 || now - filled_ < 2 * longest);
  return is_limiting ? longest : 0;
}

void SharedWindow::clear() {
  accounts_.clear();
  waiting_.clear();
  in_flight_ = timed_ = 0;
}

bool SharedWindow::is_open() const {
  return window_ >= std::max(kOpenWindow, kOpenPerPeer * double(accounts_.size()));
}

bool SharedWindow::has_room(const Sender& sender, double now) const {
  if (accounts_.size() == 1 && accounts_.front().sender == &sender) return true;
  return now >= next_release_ && (in_flight_ < window_ || trials_ > 0 || is_open());
}

// The time that a full window takes to arrive shows the link's rate, or else that the link could have taken more.
void SharedWindow::refresh(double now) {
  const double pause = now - refreshed_;
  if (pause < poll_seconds() / 2) return;
  if (pause > round_trip_ + kScheduling) timed_ = 0;  // Nobody has seen when those bytes arrived.
  refreshed_ = now;
  in_flight_ = 0;
  for (Account& account : accounts_) {
    const Backlog backlog = account.sender->backlog();
    lengthen(account.sender->round_trip());
    if (backlog.arrived > account.arrived) delivered_ += double(backlog.arrived - account.arrived), account.moved = now;
    account.arrived = backlog.arrived, account.waiting = backlog.waiting;
    if (now - account.moved < kStalledTargets * target_) in_flight_ += double(backlog.waiting);
  }
  std::erase_if(accounts_, [](const Account& account) { return account.waiting == 0; });
  if (timed_ > 0 && delivered_ >= timed_) {
    const double seconds = std::max(now - filled_, round_trip_), wanted = timed_ * target_ / seconds;
    const bool has_queued = seconds > kUnqueuedTrips * round_trip_ + poll_seconds();
    window_ = trials_ > 0 ? std::max(window_, wanted)
                          : std::max(least_, window_ + (has_queued ? kSampleWeight : 1) * (wanted - window_));
    trials_ = std::max(trials_ - 1, 0);
    timed_ = 0;
  }
  if (timed_ == 0 && in_flight_ >= window_ && accounts_.size() > 1 && !is_open())
    timed_ = in_flight_, delivered_ = 0, filled_ = now;
}

}  // namespace pycoll::tcp

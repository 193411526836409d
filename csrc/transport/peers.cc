#include "transport/peers.h"

#include <sched.h>

#include <algorithm>

#include "core/interrupt.h"
#include "core/wait_clock.h"

namespace pycoll {
namespace {

constexpr double kMoment = 0.1;  // seconds for another rank to finish writing its failure record

}  // namespace

Peers::Peers(int rank, std::vector<Member> members)
    : rank_(rank), members_(std::move(members)), own_(&own_status_), first_failure_(&own_failure_) {}

Peers::Peers(int rank, std::vector<Member> members, PeerStatus* own, FirstFailure* first_failure)
    : rank_(rank), members_(std::move(members)), own_(own), first_failure_(first_failure) {}

std::string Peers::status_of(int rank, const PeerStatus& status) const {
  const uint32_t started = status.started.load(std::memory_order_acquire);
  if (started == 0) return concat("rank ", world_rank(rank), " has called nothing yet");
  return concat("rank ", world_rank(rank), " last called ", describe(status.last_call()), " (operation ", started, ")");
}

std::string Peers::current() const {
  if (current_.kind == Kind::none) return "creating a group";
  return concat(describe(current_), " (operation ", operation_, ")");
}

std::optional<uint32_t> Peers::started(int rank) const {
  if (rank != rank_) return {};
  return own_->started.load(std::memory_order_acquire);
}

std::string Peers::status(int rank) const {
  if (rank == rank_) return status_of(rank, *own_);
  return concat("the state of rank ", world_rank(rank), " is unknown");
}

bool Peers::record(const Failure& failure) {
  uint32_t none = 0;
  if (!first_failure_->state.compare_exchange_strong(none, 1)) return false;
  first_failure_->record.write(failure);
  first_failure_->state.store(2, std::memory_order_release);
  return true;
}

std::optional<Failure> Peers::failure() const {
  if (!failed()) return {};
  return first_failure_->record.read();
}

// Messages tick the clock themselves, since only they know whether their data is moving.
void Peers::poll_long_wait() const {
  if (awaited_ == Awaited::arrival) WaitClock::tick();
  poll_interrupt(awaited_ == Awaited::data ? Resumable::no : Resumable::yes);
}

void Peers::check(const std::vector<int>&, const std::function<bool()>& ready) {
  if (const auto known = failure(); known && !ready()) known->raise();
}

std::string Peers::names_of(const std::vector<int>& awaited) const {
  if (is_any(awaited)) return "any rank";
  std::string names;
  for (const int rank : awaited) names += concat(names.empty() ? "rank " : ", ", world_rank(rank));
  return names;
}

// Programs for Gloo, torch's tests among them, look for the word "timeout" in this message.
void Peers::expire(const std::vector<int>& awaited) {
  std::string statuses;
  for (const int peer : awaited)
    if (peer != kAnySource) statuses += concat("; ", status(peer), activity(peer));
  // A message is often late because its sender waits for a third rank. The others' last calls show such a chain.
  constexpr int kMostOthers = 6;
  for (int other = 0, shown = 0; !in_collective() && other < size() && shown < kMostOthers; ++other) {
    if (other == rank_ || std::ranges::find(awaited, other) != awaited.end() || !started(other)) continue;
    statuses += concat("; ", status(other));
    ++shown;
  }
  fail({Failure::Kind::timeout, -1, "", "",
        concat(current(), ": rank ", world_rank(rank_), " exceeded its timeout waiting for ", names_of(awaited),
               statuses)});
}

Failure Peers::end_of(int rank, const std::string& cause) const {
  const Member& gone = member(rank);
  return {Failure::Kind::peer_failed, gone.world_rank, gone.host, status(rank),
          concat(current(), ": rank ", gone.world_rank, " on host ", gone.host, ", pid ", gone.process.pid, ", ", cause,
                 "; ", status(rank))};
}

void Peers::fail(const Failure& failure) {
  announce(failure);
  // Another rank may have announced first, and be about to write: all raise the same.
  for (const Deadline grace = Deadline::after(kMoment); !grace.passed(); sched_yield())
    if (const auto known = this->failure()) known->raise();
  failure.raise();
}

}  // namespace pycoll

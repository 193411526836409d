#include "liveness/group_view.h"

#include <algorithm>

#include "liveness/majority.h"

namespace pycoll::liveness {

GroupView::GroupView(int rank, const std::vector<Member>& members, Links links, double timeout)
    : rank_(rank), links_(links), timeout_{timeout, false} {
  members_.reserve(members.size());
  for (const Member& member : members) members_.push_back({member});
  at(rank).is_local = true;
}

void GroupView::handle(const Answered& event, double now) {
  Record& record = at(event.member);
  if (event.member == rank_) return;
  if (event.departure != Departure::none && !has_left(event.member)) {
    record.heard = now;
    ++departed_;
  }
  record.departure = std::max(record.departure, event.departure);
  if (event.started) record.started = event.started;
}

void GroupView::handle(const Waiting& wait, double now) {
  const auto is_silent = [this](const Observation& seen) { return seen.health.is_silent() && !has_left(seen.member); };
  if (timeout_.needs_quorum && std::ranges::any_of(wait.observations, is_silent) && !has_quorum(wait, now))
    without_quorum_ = now;
  if (wait.collective && links_ != Links::polled) check_collective(wait, now);
  for (const int member : wait.awaited)
    if (!at(member).is_local) check_awaited(wait, member, now);
  check_departures(wait);
}

GroupView::Observation GroupView::find(const Waiting& wait, int member) {
  const auto found = std::ranges::lower_bound(wait.observations, member, {}, &Observation::member);
  return found != wait.observations.end() && found->member == member ? *found : Observation{member, {}};
}

// In a sparse group, the members that this rank is in touch with are a sample of all. A false majority only starts the
// consensus, which counts exactly. But every rank's sample may miss a narrow majority, so a close one keeps growing.
bool GroupView::has_quorum(const Waiting& wait, double now) {
  Votes votes;
  int unmet = -1;  // the next unmet member above this rank, so that not all dial the same one
  for (int member = 0; member < size(); ++member) {
    const Health health = find(wait, member).health;
    if (has_left(member)) continue;
    if (links_ == Links::sparse && member != rank_ && !health.is_in_touch()) {
      if (!health.is_final() && (unmet < 0 || (unmet < rank_ && member > rank_))) unmet = member;
      continue;
    }
    const bool is_heard = health.state < PeerState::suspected;
    if (is_heard && !at(member).is_local) actions_.push_back({Action::Kind::probe, member});
    votes.count(at(member).weight, is_heard || at(member).is_local);
  }
  if (votes.is_majority() || wait.hears_job_majority) return true;
  if (unmet >= 0 && 4 * votes.own >= votes.total && now - sampled_ >= timers::kWidenSample) {
    sampled_ = now;
    actions_.push_back({Action::Kind::probe, unmet});
  }
  return false;
}

// After an outage, members come back one by one, so the timeout restarts when the quorum does.
void GroupView::check_silence(const Observation& seen, double now) {
  if (seen.health.is_silent() && seen.health.silence >= timeout() && now - without_quorum_ >= timeout())
    actions_.push_back({Action::Kind::fail_silent, seen.member, -1, seen.health.silence});
}

void GroupView::check_awaited(const Waiting& wait, int member, double now) {
  const Observation seen = find(wait, member);
  if (seen.health.is_lost() && (links_ == Links::polled || !(has_left(member) || seen.in_flight))) {
    if (!may_have_finished(wait, seen, now))
      actions_.push_back({Action::Kind::fail_dead, has_left(member) ? member : first_lost(wait.observations)});
  } else if (seen.health.is_silent() && (!has_left(member) || seen.in_flight)) {
    if (!(seen.health.refused && may_have_finished(wait, seen, now))) check_silence(seen, now);
  }
}

// A wait for any member goes on when one finishes. One that never reached this rank could not say so, so its witnesses
// are asked. If they have gone too, it counts as finished.
bool GroupView::may_have_finished(const Waiting& wait, const Observation& seen, double now) {
  if (!wait.from_any || links_ != Links::sparse || seen.health.reached || started(seen.member) ||
      is_witness_of(seen.member, rank_))
    return false;
  bool has_witness = false;
  for (const int witness : {(seen.member + 1) % size(), (seen.member + size() - 1) % size()}) {
    const Health health = find(wait, witness).health;
    if (has_left(witness) || health.is_lost()) continue;
    has_witness = true;
    actions_.push_back({Action::Kind::ask, witness, seen.member});
    if (!health.refused) break;
  }
  if (!has_witness && seen.health.has_ended()) handle(Answered{seen.member, Departure::left}, now);
  return true;
}

// A member that has died may have done its part, and the collective then completes without it. If it has not, those who
// wait for it say so, unless they have not even started. A wait for a device names nobody, so any death ends it.
void GroupView::check_collective(const Waiting& wait, double now) {
  bool has_lost = false;
  for (const Observation& seen : wait.observations) {
    if (at(seen.member).is_local || has_left(seen.member)) continue;
    check_silence(seen, now);
    has_lost |= seen.health.is_lost();
  }
  const Collective& collective = *wait.collective;
  const bool names_peers = !wait.awaited.empty();
  if (!has_lost || (names_peers && collective.all_have_started)) return;
  if (!outcome_ || outcome_->collective != collective.number) outcome_ = {collective.number, now + timers::kOutcome};
  if (now < outcome_->due) return;
  if (names_peers && !std::exchange(outcome_->has_asked, true))
    actions_.push_back({Action::Kind::ask_all});
  else if (!names_peers || collective.has_straggler)
    actions_.push_back({Action::Kind::fail_dead, first_lost(wait.observations)});
}

void GroupView::check_departures(const Waiting& wait) {
  if (!wait.from_any) {
    for (const int member : wait.awaited)
      if (has_left(member) && !find(wait, member).in_flight) actions_.push_back({Action::Kind::fail_left, member});
  } else if (size() > 1 && wait.is_alone) {
    actions_.push_back({Action::Kind::fail_left, size() - (rank_ == size() - 1 ? 2 : 1)});
  }
}

int GroupView::first_lost(std::span<const Observation> observations) const {
  const Observation* first = nullptr;
  for (const Observation& seen : observations)
    if (seen.health.is_lost() && !has_left(seen.member) && (!first || seen.health.lost_as < first->health.lost_as))
      first = &seen;
  return first ? first->member : -1;
}

MemberLiveness GroupView::sight(int member, const Health& health) const {
  if (at(member).departure == Departure::went_on || (health.state == PeerState::detached && !has_left(member)))
    return {false, true, kNever};
  if (has_left(member) || health.has_ended()) return {true};
  return {false, health.is_lost() || (health.is_silent() && health.silence >= timeout()), health.silence};
}

}  // namespace pycoll::liveness

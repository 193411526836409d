// How RemotePeers tells a slow operation from a hung one. A collective advances while its data arrive anywhere in the
// group, and ranks learn that from each other's answers. Its data are finite, so a hung one does not go on for ever.
#include <algorithm>
#include <cmath>

#include "transport/remote_peers.h"

namespace pycoll {
namespace {

uint32_t milliseconds_since(double time) {
  return uint32_t(std::clamp(std::ceil(1e3 * (Deadline::now() - time)), 0.0, 4e9));
}

}  // namespace

void RemotePeers::note_progress(int rank, Traffic traffic, LastTransferTimes moved) {
  if (traffic == Traffic::p2p) {
    messages_[size_t(rank)].sent.note(moved.sent);
    messages_[size_t(rank)].received.note(moved.received);
  } else if (traffic != Traffic::membership) {
    progressed_.note(moved.last());
    if ((node_ ? *node_ : *this).shows_collective()) attended_.note(moved.last());
  }
}

void RemotePeers::show_message(double awaited, double advanced) {
  const std::lock_guard lock(mutex_);
  message_ = {awaited, advanced};
}

void RemotePeers::write_report(Note& answer) const {
  answer.progressed = milliseconds_since(progressed_.get());
  answer.attended = milliseconds_since(attended_.get());
  const std::lock_guard lock(mutex_);
  answer.message_awaited = milliseconds_since(message_.awaited);
  answer.message_advanced = milliseconds_since(message_.advanced);
}

// The ages count from the question, not from the answer's arrival. Otherwise ranks that wait for each other would make
// old progress younger with every exchange.
void RemotePeers::take_report(const Note& answer) {
  if (!(answer.asked > 0 && answer.asked <= Deadline::now())) return;
  const auto time_of = [&](uint32_t age) { return answer.asked - 1e-3 * age; };
  if (int32_t(*started(rank()) - answer.started) >= 0) progressed_.note(time_of(answer.progressed));
  const std::lock_guard lock(mutex_);
  Report& report = reports_[answer.member];
  report = {.asked = answer.asked,
            .progressed = time_of(answer.progressed),
            .attended = std::max(report.attended, time_of(answer.attended)),
            .message = {time_of(answer.message_awaited), time_of(answer.message_advanced)},
            .started = answer.started,
            .is_transferring = answer.is_transferring != 0};
}

std::optional<RemotePeers::Report> RemotePeers::report_of(int rank) const {
  const std::lock_guard lock(mutex_);
  const auto found = reports_.find(rank);
  return found == reports_.end() ? std::nullopt : std::optional(found->second);
}

// The kernel of a stopped rank goes on sending and acknowledging for a while.
LastTransferTimes RemotePeers::messages_moved(int rank) const {
  if (!link_.is_calm() && health(rank).is_silent()) return {};
  return {messages_[size_t(rank)].sent.get(), messages_[size_t(rank)].received.get()};
}

double RemotePeers::advanced(int rank, WaitBegin begin, double timeout) const {
  const Report report = report_of(rank).value_or(Report{});
  const bool is_earlier = int32_t(begin.collectives - report.started) >= 0;
  return std::max(is_earlier ? std::min(report.progressed, report.attended) : 0,
                  report.message.advanced_for(begin.time, timeout));
}

// A transfer has an end on another node. In a sparse group, though, only this node's first rank may have heard of it.
void RemotePeers::begin_round() {
  round_ = {*started(rank()), Deadline::now()};
  ask_all();
  double delay = 0;
  for (int peer = 0; peer < size(); ++peer) {
    const bool is_asked =
        on_this_node(peer) ? links_ == View::Links::sparse && node_rank_[size_t(peer)] == 0 : is_in_touch(peer);
    if (peer == rank() || !is_asked) continue;
    if (on_this_node(peer)) link_.tell(address(peer).rank, question_to(peer));
    round_.members.push_back(peer);
    delay = std::max(delay, health(peer).delay);
  }
  round_.due = round_.asked + liveness::timers::kAnswers + delay;
}

bool RemotePeers::is_round_over() const {
  return Deadline::now() >= round_.due || std::ranges::all_of(round_.members, [this](int peer) {
           const auto report = report_of(peer);
           return (report && report->asked >= round_.asked) || has_closed(peer) || stopped(peer) ||
                  health(peer).silence >= liveness::timers::kPause;
         });
}

// The progress of others does not excuse a rank that is silent, or that has not begun the collective. The latter's time
// counts from when it left the previous collective, or a message transfer. Messages extend their own deadlines.
bool RemotePeers::is_overdue(Deadline deadline) {
  if (awaited() == Awaited::message) return deadline.passed();
  const double now = Deadline::now();
  attended_.note(now);
  if (now < deadline.at()) return false;
  for (const View::Observation& observation : observe_all())
    if (observation.health.silence >= deadline.timeout() && !has_left(observation.member)) return true;
  const uint32_t operation = *started(rank());
  const auto wants_round = [&](double time) { return round_.asked < time && time <= now; };
  // This comes first, so that all of the round's answers count below.
  const double asked = round_.asked;
  const bool was_round_over = deadline.extended(progressed_.get()).at() <= asked && is_round_over();
  bool must_ask = operation != operations_ && wants_round(deadline.at());
  {
    const std::lock_guard lock(mutex_);
    for (auto& [peer, report] : reports_) {
      if (int32_t(operation - report.started) <= 0) continue;
      const double message = report.message.advanced_for(deadline.at() - deadline.timeout(), deadline.timeout());
      report.attended = std::max(report.attended, message);
      progressed_.note(message);
      const double late_at = deadline.extended(report.attended).at();
      if (report.asked >= late_at) return true;
      must_ask |= wants_round(late_at);
    }
  }
  if (must_ask || wants_round(deadline.extended(progressed_.get()).at())) begin_round();
  return was_round_over && deadline.extended(progressed_.get()).at() <= asked;
}

std::string RemotePeers::activity(int rank) const {
  constexpr double kRecent = 4 * liveness::timers::kQuestion;
  const auto report = report_of(rank);
  if (!report || Deadline::now() - report->asked > kRecent + 2 * health(rank).delay) return "";
  if (report->is_transferring) return "; its process is still transferring other data";
  return in_collective() && report->started == *started(this->rank()) ? "; its data have stopped moving" : "";
}

}  // namespace pycoll

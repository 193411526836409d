// The life cycle of a point-to-point operation. No step visits operations that only wait, so many operations cost
// linear time.
#include "comm/p2p/p2p.h"

#include <algorithm>

namespace pycoll {

PointToPoint::PointToPoint(Transport& transport, const double& patience, trace::Trace& trace, BufferLimits limits,
                           Outboxes* outboxes)
    : transport_(transport),
      patience_(patience),
      trace_(trace),
      limits_(limits),
      outboxes_(outboxes),
      window_(window_of(limits, transport.size())),
      peers_(size_t(transport.size())) {}

void PointToPoint::start(const Call& call, Deadline deadline, std::shared_ptr<Work> work, const Work* awaited) {
  Operation& operation = operations_.emplace_back(call, deadline, std::move(work), ++started_);
  operation.place = std::prev(operations_.end());
  operation.awaited = awaited;
  if (!operation.work) blocking_ = &operation;
  if (post_error_ && !operation.work) std::rethrow_exception(post_error_);
  if (post_error_) return;
  try {
    // The receive must not count as the whole operation while the send is still to be posted.
    if (call.kind != Kind::recv) operation.sending.state = Direction::State::header;
    // A send goes first, so that it travels while the receive is queued. Without credit it would read headers, and
    // buffer the message of that receive.
    const bool sends_first = call.kind != Kind::recv && has_credit(peer_of(call.root), call.in.bytes());
    if (sends_first) post_send(call, operation);
    if (call.kind != Kind::send) post_receive(call, operation);
    if (call.kind != Kind::recv && !sends_first) post_send(call, operation);
  } catch (...) {
    if (!operation.work || call.passage) throw;
    // The transport may have the arrays already, so the Work must not end before it has abandoned them.
    post_error_ = std::current_exception();
  }
}

void PointToPoint::activate(int rank) {
  if (!std::exchange(peer_of(rank).is_active, true)) active_.push_back(rank);
}

bool PointToPoint::complete(Transfer& transfer) {
  if (transfer.assembly) return transfer.assembly->done == transfer.assembly->to.count;
  if (transfer.ticket && transport_.test(*transfer.ticket)) transfer.ticket.reset();
  return !transfer.ticket;
}

void PointToPoint::mark_done(Operation& operation, Direction& d) {
  d.state = Direction::State::done;
  ++ended_;
  if (operation.work && !operation.is_open()) done_.push_back(&operation);
}

void PointToPoint::progress() {
  polled_at_ = started_;
  if (any_source_) listen_to_all(0);
  for (size_t i = 0; i < active_.size();) {
    const int rank = active_[i];
    Peer& peer = peer_of(rank);
    peer.is_drained &= drains_until_ != 0;
    // Ranks that close while their sends fill each other's buffers have to read them.
    while ((peer.listeners || peer.is_drained || (peer.own_closing && peer.sending)) && peek(rank)) take_header(rank);
    if (!peer.blocked.empty()) clear_blocked(rank);
    advance_sends(rank);
    peer.is_active =
        peer.listeners || peer.is_drained || peer.sending || !peer.notices.empty() || !peer.blocked.empty();
    if (peer.is_active) {
      ++i;
    } else {
      active_[i] = active_.back();
      active_.pop_back();
    }
  }
  for (size_t i = 0; i < receiving_.size();) {
    if (advance_receive(*receiving_[i]))
      receiving_.erase(receiving_.begin() + ptrdiff_t(i));
    else
      ++i;
  }
}

void PointToPoint::remove(Operation& operation) {
  if (awaited_ == &operation) awaited_ = nullptr;
  if (!operation.is_abandoned) return void(operations_.erase(operation.place));
  operation.work = nullptr;
  abandoned_.splice(abandoned_.end(), operations_, operation.place);
}

void PointToPoint::deliver() {
  progress();
  for (size_t i = 0; i < done_.size(); ++i) {
    Operation& operation = *done_[i];
    (operation.error ? refused_ : finished_).fetch_add(1, std::memory_order_relaxed);
    record(operation, trace::outcome_of(operation.error));
    if (operation.error && operation.receiving.matched) trace_.note_failure(operation.error);
    operation.work->finish(operation.error);
    remove(operation);
  }
  done_.clear();
}

bool PointToPoint::poll() {
  if (const double last = WaitClock::last_wait(); last != seen_wait_) drain(seen_wait_ = last);
  if (operations_.empty() && active_.empty()) return false;
  if (post_error_) std::rethrow_exception(std::exchange(post_error_, nullptr));
  // Ranks that all send first would otherwise lose a tick of the clock in every exchange.
  if (std::exchange(lacks_credit_, false)) drain(Deadline::now());
  if (drains_until_ != 0 && Deadline::now() > drains_until_) drains_until_ = 0;
  deliver();
  if (!operations_.empty()) look_around();
  const auto is_drained = [&](int rank) { return peer_of(rank).is_drained; };
  return !operations_.empty() || std::ranges::any_of(active_, is_drained);
}

// An exception from the wait fails the group, and fail() then removes the operation.
bool PointToPoint::finish(const std::function<bool()>& makes_way) {
  Operation& operation = *blocking_;
  awaited_ = &operation;
  for (progress(); operation.is_open();) {
    if (makes_way()) return false;
    const Direction& d = operation.receiving.is_open() ? operation.receiving : operation.sending;
    // Both directions move while either is waited for.
    const Deadline deadline = operation.deadline;
    const auto ready = [&] {
      progress();
      return !d.is_open() || makes_way() || (operation.deadline.at() > deadline.at() && deadline.passed());
    };
    const Peers::Waiting waiting(transport_.peers(), Peers::Awaited::message);
    transport_.wait_until(ready, d.peer, deadline);
  }
  const std::exception_ptr error = operation.error;
  record(operation, trace::outcome_of(error));
  if (!operation.is_abandoned) remove(operation);
  if (error) std::rethrow_exception(error);
  return true;
}

// The operations are kept, because finish() may be further up the stack.
void PointToPoint::fail(const std::exception_ptr& error) {
  peers_ = std::vector<Peer>(peers_.size());
  active_.clear(), wanted_.clear(), aside_.clear(), receiving_.clear(), done_.clear();
  any_source_ = 0, awaited_ = nullptr, has_failed_ = true;
  for (Operation& operation : abandoned_) operation.kept = nullptr;
  const auto first = operations_.begin();
  const bool has_any = !operations_.empty();
  abandoned_.splice(abandoned_.end(), operations_);
  for (auto operation = first; has_any && operation != abandoned_.end(); ++operation) {
    // The others may only have been posted ahead.
    if (operation->blocked()) record(*operation, trace::Outcome::failed);
    operation->is_abandoned = true, operation->kept = nullptr;
    operation->receiving.message = {};
    if (const auto work = std::exchange(operation->work, nullptr)) work->finish(error);
  }
}

}  // namespace pycoll

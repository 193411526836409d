// What ends a point-to-point operation that cannot complete: a lost peer, its timeout, or closing.
#include <algorithm>

#include "comm/p2p/p2p.h"

namespace pycoll {
namespace {

// Seconds between two checks. A check visits every operation, so it is rarer if there are very many.
constexpr double kCheckInterval = 0.02, kCheckIntervalPerOperation = 5e-6;
constexpr double kPolling = 0.25;  // A program that polls at shorter intervals than this counts as waiting.
// One poll counts as at most so many seconds of waiting, which alone do not make a rank exceed its budget.
constexpr double kPoll = 0.14;
// Seconds that a closing rank gives a peer to post its side, and by Gloo's rules to read what is in the transport.
constexpr double kClosing = 1, kClosingSends = 3;

}  // namespace

// Whether nobody waits for the operation. The communicator's timeout counts only while somebody waits, since programs
// leave messages posted for long.
bool PointToPoint::is_unattended(const Operation& operation, double now) const {
  const Work* const work = operation.programs_work();
  if (!work || operation.own_timeout > 0 || work->is_awaited()) return false;
  return operation.lenient || now - work->polled() > kPolling;
}

// Notes how the program waits for each operation. The time in which a message travels is no stall.
void PointToPoint::count_waits() {
  using State = Direction::State;
  std::optional<double> seconds;
  std::optional<uint64_t> others;
  for (Operation& operation : operations_) {
    const Work* const work = operation.programs_work();
    const bool is_awaited = !work || work->is_awaited();
    const bool has_waited = std::exchange(operation.was_awaited, is_awaited) && is_awaited;
    const bool is_polled = work && work->polled() != operation.polled;
    if (is_polled) {
      operation.polled = work->polled();
      if (!others) others = WaitClock::operations();
      if (std::exchange(operation.others, *others) != *others || is_awaited) operation.first_polled = operation.polled;
    }
    if (!has_waited && !is_polled) continue;
    if (has_waited && operation.receiving.state == State::payload) stalled_at_.reset();
    const bool lacks_peer = operation.receiving.state == State::queued || operation.sending.state == State::requested;
    seconds = std::max(seconds.value_or(0), !lacks_peer ? 0 : is_awaited ? WaitClock::kTick : kPoll);
  }
  if (seconds) WaitClock::tick(*seconds);
}

// Extends the deadlines of messages that make progress. A message does so while its own data arrives, or data that it
// may be queued behind: that of other messages with its peer, of sends that have ended here, or of an earlier operation
// that its peer is still in.
void PointToPoint::extend_deadlines() {
  using State = Direction::State;
  Peers& peers = transport_.peers();
  struct PeerTraffic {
    uint64_t oldest_send = UINT64_MAX, oldest_receive = UINT64_MAX;  // of the operations that are in the transport
    LastTransferTimes moved;
  };
  std::map<int, PeerTraffic> traffic_of;
  for (const Operation& operation : operations_)
    for (const Direction* const d : {&operation.receiving, &operation.sending}) {
      if (!d->is_open() || d->peer == kAnySource) continue;
      const auto [traffic, is_new] = traffic_of.try_emplace(d->peer);
      if (is_new) traffic->second.moved = peers.messages_moved(d->peer);
      uint64_t& oldest = d == &operation.sending ? traffic->second.oldest_send : traffic->second.oldest_receive;
      if (d->state != State::queued && d->state != State::requested) oldest = std::min(oldest, operation.number);
    }
  const Peers::WaitBegin now{looked_, peers.started(transport_.rank()).value_or(0)};
  const Operation* latest = nullptr;  // the last one that made progress while it was awaited
  for (Operation& operation : operations_) {
    if (operation.work && !operation.is_timed && operation.polled == 0) continue;
    if (operation.messages_before == 0) operation.messages_before = started_, operation.wait_begin = now;
    const auto extend_by = [&](int rank, const PeerTraffic& traffic) {
      const uint64_t before = operation.messages_before;
      operation.progressed =
          std::max({operation.progressed, traffic.oldest_receive <= before ? traffic.moved.received : 0,
                    traffic.oldest_send <= before || started_ == before ? traffic.moved.sent : 0,
                    peers.advanced(rank, operation.wait_begin, operation.deadline.timeout())});
    };
    for (const Direction* const d : {&operation.receiving, &operation.sending}) {
      if (d->is_open() && d->peer != kAnySource) extend_by(d->peer, traffic_of.at(d->peer));
      if (d->is_open() && d->peer == kAnySource)
        for (const auto& [rank, traffic] : traffic_of) extend_by(rank, traffic);
    }
    operation.deadline = operation.deadline.extended(operation.progressed);
    if (operation.progressed > std::max(operation.wait_begin.time, latest ? latest->progressed : 0))
      latest = &operation;
  }
  if (latest) peers.show_message(latest->wait_begin.time, latest->progressed);
}

void PointToPoint::look_around() {
  const double now = Deadline::now();
  if (now - looked_ < std::max(kCheckInterval, kCheckIntervalPerOperation * double(operations_.size()))) return;
  looked_ = now;
  count_waits();
  extend_deadlines();
  const Deadline renewed = Deadline::after(patience_);
  if (closing_since_ != 0 && trace_.queued > 0) closing_since_ = now;  // A message may still wait for a collective.
  const bool is_closing = closing_since_ != 0 && now - closing_since_ > kClosing;
  if (is_closing) announce_closing();
  // Each peer is checked once, preferably for an operation that somebody waits for.
  struct Wait {
    Operation* operation;
    Direction* direction;
    bool is_unattended;
  };
  std::map<int, Wait> by_peer;
  std::vector<Wait> late;
  for (Operation& operation : operations_) {
    if (operation.blocked() && !(awaited_ && awaited_->blocked() && awaited_->is_open())) awaited_ = &operation;
    const bool unattended = is_unattended(operation, now);
    // With Gloo, the timeout of a wait replaces the group's.
    const bool is_timed = !unattended && !(operation.lenient && operation.blocked() && operation.work &&
                                           operation.programs_work()->has_limit());
    const bool was_timed = std::exchange(operation.is_timed, is_timed);
    if (operation.work && operation.own_timeout == 0 && !(is_timed && was_timed)) operation.deadline = renewed;
    // A program that polls rarely also counts as waiting, unless it communicates in between, as a training loop does.
    const bool has_polled_too_long =
        !operation.lenient && operation.own_timeout == 0 &&
        operation.polled - std::max(operation.first_polled, operation.progressed) > patience_;
    for (Direction* const d : {&operation.receiving, &operation.sending}) {
      if (d->state == Direction::State::requested && !unattended) {
        // Shortly before its timeout the send ignores its credit, for a receiver that reads past it to find a later
        // message.
        const double timeout = operation.own_timeout > 0 ? operation.own_timeout : patience_;
        if (operation.deadline.left() < timeout / 4) peer_of(d->peer).ignores_credit = true, send_requested(operation);
      }
      if (d->state == Direction::State::requested &&
          (operation.was_awaited || operation.polled != 0 || closing_since_ != 0))
        tell_blocked(operation);
      if (!operation.work) continue;  // The transport checks the peer of a blocking call.
      if (is_closing && d->is_open()) look_at_closing(operation, *d, now);
      if (!d->is_open()) continue;
      const Wait wait{&operation, d, unattended};
      if (Wait& known = by_peer.try_emplace(d->peer, wait).first->second; known.is_unattended && !unattended)
        known = wait;
      if ((is_timed && operation.deadline.passed()) || has_polled_too_long) late.push_back(wait);
    }
  }
  show_awaited();
  for (const auto& [rank, wait] : by_peer) look_at_peer(*wait.operation, *wait.direction);
  for (const Wait& wait : late) look_at_deadline(*wait.operation, *wait.direction);
}

void PointToPoint::look_at_peer(Operation& operation, Direction& d) {
  Peers& peers = transport_.peers();
  const int rank = d.peer;
  // A peer whose part is done may leave, although the other direction still takes time.
  const auto ready = [&, before = ended_] {
    progress();
    return !d.is_open() || (ended_ != before && !peers.failed()) || cancel_for_lost_peer(operation, rank);
  };
  bool has_senders = false;
  for (int other = 0; follows_gloo_ && rank == kAnySource && other < transport_.size() && !has_senders; ++other)
    has_senders = other != transport_.rank() && peers.life(other) != ProcessLiveness::gone;
  peers.check(has_senders ? std::vector<int>{} : std::vector{rank}, ready);
  if (rank != kAnySource && d.is_open()) look_at_process(rank);
}

// Expires a peer whose process has been stopped for too long. It asks the system about once a second for each peer.
void PointToPoint::look_at_process(int rank) {
  Peer& peer = peer_of(rank);
  Peers& peers = transport_.peers();
  if (looked_ - peer.looked >= std::min(1.0, patience_ / 4)) {
    peer.looked = looked_;
    if (!peers.stopped(rank))
      peer.stopped = 0;
    else if (peer.stopped == 0)
      peer.stopped = looked_;
  }
  if (peer.stopped != 0 && looked_ - peer.stopped > patience_) peers.expire({rank});
}

void PointToPoint::look_at_deadline(Operation& operation, Direction& d) {
  Peers& peers = transport_.peers();
  progress();
  if (!d.is_open()) return;
  for (int rank = 0; rank < transport_.size(); ++rank)
    if (rank != transport_.rank() && (d.peer == rank || d.peer == kAnySource) && peers.stopped(rank))
      peers.expire({rank});
  throw Timeout(
      concat(name_of(operation.kind), ": rank ", name(transport_.rank()), " exceeded its timeout waiting for ",
             d.peer == kAnySource ? std::string("any rank") : concat("rank ", name(d.peer), peers.activity(d.peer))));
}

// Closing waits for a message only while its peer may still take part in it. Gloo does not wait even then.
void PointToPoint::look_at_closing(Operation& operation, Direction& d, double now) {
  const bool is_impatient = follows_gloo_ && operation.lenient;
  bool cannot_complete = false;
  if (d.state == Direction::State::queued) {
    cannot_complete = is_impatient || !may_still_send(d.peer);
  } else if (d.state == Direction::State::requested) {
    cannot_complete = is_impatient || peer_of(d.peer).its_closing >= d.sequence;
  } else if (&d == &operation.sending) {
    cannot_complete = is_impatient && !d.is_cleared && !d.passage && now - closing_since_ > kClosingSends;
  }
  if (!cannot_complete) return;
  const char* const outcome = &d == &operation.sending ? "was received" : "arrived";
  cancel(operation, d,
         std::make_exception_ptr(Error(concat(name_of(operation.kind), ": rank ", name(transport_.rank()),
                                              " closed its communicator before the message ", outcome))));
}

// Tells the peers that this rank is closing. Without this notice, closing ranks with messages for each other would wait
// until their timeout. It is repeated for requests that come later, so that a sender knows when it has been seen and
// not cleared.
void PointToPoint::announce_closing() {
  for (int rank = 0; rank < transport_.size(); ++rank) {
    if (rank == transport_.rank() || transport_.peers().has_closed(rank)) continue;
    Peer& peer = peer_of(rank);
    while (peek(rank)) take_header(rank);
    if (std::exchange(peer.own_closing, peer.heard) != peer.heard)
      notify(rank, MessageHeader::Frame::closing, {.detail = peer.heard});
  }
}

// A single source that has left counts as sending, because its last message may still be in transit.
bool PointToPoint::may_still_send(int source) {
  if (source != kAnySource) return !peer_of(source).its_closing;
  for (int rank = 0; rank < transport_.size(); ++rank)
    if (rank != transport_.rank() && !peer_of(rank).its_closing && !transport_.peers().has_closed(rank)) return true;
  return false;
}

// Fails the operations that need a lost peer instead of the whole group, and returns whether it did. It is called just
// before the group would fail, when nothing from the peer is in transit. `first` is one of those operations, and an
// awaited one if there is any.
bool PointToPoint::cancel_for_lost_peer(const Operation& first, int rank) {
  Peers& peers = transport_.peers();
  if (rank == kAnySource || peers.failed()) return false;
  const bool has_left = peers.has_closed(rank);
  // A peer that is only silent or stopped could still write to a cancelled receive's buffer.
  const bool cancels_all = follows_gloo_ && !peers.in_collective() &&
                           (has_left || (peers.life(rank) != ProcessLiveness::silent && !peers.stopped(rank)));
  if (!cancels_all && !(has_left && is_unattended(first, looked_))) return false;
  const uint64_t before = ended_;
  for (Operation& operation : operations_)
    for (Direction* const d : {&operation.receiving, &operation.sending}) {
      if (!d->is_open() || d->peer != rank || !operation.lenient || !operation.work || d->passage) continue;
      const Member& member = peers.member(rank);
      const std::string text = concat(name_of(operation.kind), ": rank ", name(transport_.rank()),
                                      d == &operation.sending ? " could not send: rank " : " got no message: rank ",
                                      name(rank), " ", has_left ? kLeft : kDied);
      cancel(operation, *d, std::make_exception_ptr(PeerFailed(text, name(rank), member.host, peers.status(rank))));
    }
  return ended_ != before;
}

// The transport cannot give up a single transfer, so an operation that it knows of is kept, with its buffers.
void PointToPoint::cancel(Operation& operation, Direction& d, std::exception_ptr error) {
  if (d.state == Direction::State::queued) {
    unqueue(operation);
  } else if (d.state == Direction::State::requested) {
    peer_of(d.peer).requested.erase(d.sequence);
    --peer_of(d.peer).listeners;
  } else {
    operation.is_abandoned = true;
    operation.kept = operation.owner.lock();
  }
  operation.error = std::move(error);
  mark_done(operation, d);
}

}  // namespace pycoll

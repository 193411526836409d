// The receiver's side of flow control, which is the same on all transports.
// Within its credit a sender posts header and payload at once. Beyond it, the sender posts a request, and the payload
// follows when the receiver clears it or grants more credit. Half of the budget is divided into equal windows. The
// other half is lent to the senders that need more. A rank that waits reads from all its peers, and lends beyond the
// budget if it makes no progress, since what it waits for may be behind a blocked send.
// A rank counts as waiting while it waits or polls in any pycoll call, on any thread or communicator. Receiving a
// message that has blocked its sender restarts that clock.
#include <cmath>

#include "comm/p2p/p2p.h"
#include "core/log.h"

namespace pycoll {
namespace {

// A receiver always returns three quarters of a window, which must be enough for a short send.
constexpr uint64_t kLeastWindow = 2 * Transport::kShortSend;
// After kStall seconds of waiting, twice the budget may be lent. That doubles every kDoubling seconds, so that a brief
// straggler does not let an endless stream fill the memory.
constexpr double kStall = 0.15, kDoubling = 0.1;
constexpr double kDraining = 0.6;  // Seconds of draining after a wait, which bridge the pauses of a program that polls.

}  // namespace

uint64_t PointToPoint::window_of(BufferLimits limits, int ranks) {
  return std::max(kLeastWindow, limits.budget / 2 / uint64_t(std::max(ranks - 1, 1)));
}

// Raises the peer's credit to `least`, or to a full window once a quarter of it is missing. A loan is thus paid back as
// its messages are received.
void PointToPoint::grant(int rank, uint64_t least) {
  Peer& peer = peer_of(rank);
  const uint64_t full = peer.consumed + peer.widened;
  if (least > peer.granted || full >= peer.granted + (window_ + peer.widened) / 4) {
    peer.granted = std::max(least, full);
    if (!transport_.peers().has_closed(rank)) notify(rank, MessageHeader::Frame::credit, {.detail = peer.granted});
  }
  lent_ -= std::exchange(peer.lent, std::max(peer.granted, full) - peer.consumed);
  lent_ += peer.lent;
  most_lent_ = std::max(most_lent_, lent_);
}

// Widens a peer's window while the budget lasts. A request costs a round trip, and most ranks receive from few peers.
void PointToPoint::widen(int rank, size_t bytes) {
  Peer& peer = peer_of(rank);
  const uint64_t window = window_ + peer.widened, wanted = std::min(widest(), 2 * std::max(window, cost_of(bytes)));
  if (cost_of(bytes) > wanted || lent_ + wanted - window > limits_.budget / 2) return;
  peer.widened = wanted - window_;
  grant(rank, 0);
}

void PointToPoint::clear(int rank, uint64_t sequence, Message& message) {
  message.state = Message::State::cleared;
  peer_of(rank).accepted += cost_of(bytes_of(message.signature));
  notify(rank, MessageHeader::Frame::clear_to_send, {.detail = sequence});
}

// Returns the credit of a message that has found its receive. Only a message that has blocked its sender counts as
// progress, so that a program's heartbeats do not.
void PointToPoint::consume(const Direction& d, const Signature& sent) {
  Peer& peer = peer_of(d.peer);
  if (d.sequence <= peer.held_up) stalled_at_.reset();
  peer.is_drained = false;
  peer.consumed += cost_of(bytes_of(sent));
  grant(d.peer, 0);
}

// Finds the peers with unexpected messages, from which progress() then keeps reading. `since` is a time at which this
// rank was waiting. A peer that is gone is skipped, since it waits for nothing and reading its memory would fail.
void PointToPoint::drain(double since) {
  if (has_failed_ || Deadline::now() > since + kDraining) return;
  for (const int rank : transport_.senders()) peek(rank);
  for (int rank = 0; rank < transport_.size(); ++rank) {
    Peer& peer = peer_of(rank);
    if (!peer.heard && !peer.is_listening && !peer.has_header) continue;
    if (transport_.peers().has_closed(rank)) continue;
    while (peek(rank) && !peer.header.is_new_message()) take_header(rank);
    if (!peer.has_header && peer.accepted == peer.consumed && peer.requests.empty()) continue;
    if (!peer.is_drained && transport_.peers().life(rank) == ProcessLiveness::gone) continue;
    peer.is_drained = true;
    drains_until_ = since + kDraining;
    activate(rank);
  }
}

void PointToPoint::clear_blocked(int rank) {
  Peer& peer = peer_of(rank);
  for (; !peer.blocked.empty(); peer.blocked.erase(peer.blocked.begin())) {
    peer.held_up = *peer.blocked.begin();
    const auto found = peer.requests.find(peer.held_up);
    if (found == peer.requests.end() || found->second->state != Message::State::requested) continue;
    // The loan also covers the short sends that follow.
    const uint64_t limit = peer.accepted + cost_of(bytes_of(found->second->signature)) + kLeastWindow;
    const uint64_t credit = std::max(limit, peer.consumed + peer.lent + window_) - window_;
    if (!may_lend(peer, lent_ - peer.lent + credit - peer.consumed)) return;
    clear(rank, found->first, *found->second);
    grant(rank, credit);
    if (!has_warned_) warn_of_buffers();
  }
}

// Whether the loans may grow to `total`. Programs repeat themselves, so a rank that waits lends at once as much as it
// has had to before.
bool PointToPoint::may_lend(const Peer& peer, uint64_t total) {
  if (total <= std::max(lent_, limits_.budget / 2)) return true;
  if (total <= most_lent_ && (peer.is_drained || (awaited_ && awaited_->blocked()))) return true;
  if (!stalled_at_) stalled_at_ = WaitClock::waited();
  const double doublings = (WaitClock::waited() - *stalled_at_ - kStall) / kDoubling;
  return doublings >= 0 && total <= limits_.most && double(total) <= double(limits_.budget) * std::exp2(1 + doublings);
}

void PointToPoint::warn_of_buffers() {
  uint64_t held = 0;
  for (const Peer& peer : peers_) held += peer.accepted - peer.consumed;
  if (held <= limits_.budget) return;
  has_warned_ = true;
  log_warning(concat("recv: rank ", name(transport_.rank()), " buffers ", held >> 20,
                     " MiB of messages that have no receive yet, and may buffer up to ", limits_.most >> 20,
                     " MiB, because it waits while their senders do; post the receives earlier, or raise "
                     "PYCOLL_MESSAGE_BUFFER on all ranks"));
}

}  // namespace pycoll

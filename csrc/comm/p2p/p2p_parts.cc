// Long payloads from devices, which travel in parts so that no buffer grows with them. Each part has a header of its
// own, so other messages and notices can come in between.
#include "comm/p2p/p2p.h"

namespace pycoll {

void PointToPoint::send_parts(int rank) {
  Peer& peer = peer_of(rank);
  for (; !peer.sending_parts.empty(); peer.sending_parts.pop_front(), --peer.listeners) {
    Operation& operation = *peer.sending_parts.front();
    Direction& d = operation.sending;
    if (d.state == Direction::State::header && transport_.test(d.ticket)) d.state = Direction::State::payload;
    for (bool has_moved = true; std::exchange(has_moved, false);) {
      for (; !peer.parts_sent.empty() && transport_.test(peer.parts_sent.front()); peer.parts_sent.pop_front())
        d.passage->release_part();
      if (const auto part = d.passage->next_part()) {
        notify(rank, part->pinned ? MessageHeader::Frame::part : MessageHeader::Frame::part_in_outbox,
               {.count = part->bytes, .detail = part->offset});
        if (part->pinned)
          peer.parts_sent.push_back(transport_.post_send(rank, {part->pinned, part->bytes}, Traffic::p2p));
        has_moved = true;
      }
    }
    if (d.state != Direction::State::payload || !d.passage->has_sent()) return;
    mark_done(operation, d);
  }
}

void PointToPoint::release_part(int rank) {
  const Peer& peer = peer_of(rank);
  PYCOLL_CHECK_AS(TransportError, !peer.sending_parts.empty(), "send: rank ", name(transport_.rank()),
                  " got an answer from rank ", name(rank), " to a part that it had not sent");
  peer.sending_parts.front()->sending.passage->release_part();
}

void PointToPoint::begin_part(int rank) {
  Peer& peer = peer_of(rank);
  const size_t bytes = peer.header.signature.count;
  const bool follows = peer.header.frame == MessageHeader::Frame::part;
  const Assembly* const all = peer.assemblies.empty() ? nullptr : peer.assemblies.front().get();
  PYCOLL_CHECK_AS(TransportError, all && bytes && bytes <= all->to.count - all->done && (follows || outboxes_),
                  "recv: rank ", name(transport_.rank()), " got a part from rank ", name(rank),
                  " that no header had announced");
  if (follows) {
    const Bytes to = all->passage ? all->passage->landing(bytes) : all->to[{all->done, bytes}].span();
    peer.ticket = transport_.post_recv(rank, to, Traffic::p2p);
  }
  peer.has_part = true;
}

bool PointToPoint::finish_part(int rank) {
  Peer& peer = peer_of(rank);
  Assembly& all = *peer.assemblies.front();
  const Signature& part = peer.header.signature;
  if (peer.header.frame == MessageHeader::Frame::part) {
    if (!transport_.test(peer.ticket)) return false;
    if (all.passage) all.passage->land(all.done);
  } else {
    if (!outboxes_->fetch(rank, part.detail, all.to[{all.done, part.count}], Deadline::after(patience_))) return false;
    notify(rank, MessageHeader::Frame::part_taken, {});
  }
  peer.has_part = false;
  all.done += part.count;
  if (all.done == all.to.count) peer.assemblies.pop_front(), --peer.listeners;
  return true;
}

}  // namespace pycoll

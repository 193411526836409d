// The sending side of point-to-point messages.
#include <algorithm>

#include "comm/p2p/p2p.h"
#include "core/memory_owner.h"

namespace pycoll {

using Frame = MessageHeader::Frame;

constexpr size_t kBatched = 1024;  // bytes

void PointToPoint::post_send(const Call& call, Operation& operation) {
  Direction& d = operation.sending;
  Peer& peer = peer_of(call.root);
  d.buffer = {const_cast<std::byte*>(call.in.data), call.in.count, call.in.dtype};
  d.peer = call.root, d.tag = call.tag, d.passage = call.passage, d.sequence = ++peer.sent;
  const int32_t timestamp = transport_.size() > 2 ? int32_t(message_clock()) : 0;
  d.header.signature = {call.kind,
                        call.in.dtype,
                        ReduceOp::sum,
                        Algo::automatic,
                        timestamp,
                        call.in.count,
                        call.passage && call.passage->sends_parts(),
                        call.tag};
  const size_t bytes = d.buffer.bytes();
  transport_.account(bytes + sizeof d.header);
  wire_bytes_ += bytes + sizeof d.header;
  // Returned credit stays unread until it is needed.
  while (!has_credit(peer, bytes) && cost_of(bytes) <= widest() && peek(d.peer)) take_header(d.peer);
  if (has_credit(peer, bytes)) return send_payload(operation);
  d.state = Direction::State::requested;
  peer.requested.emplace(d.sequence, &operation);
  ++peer.listeners;
  notify(d.peer, Frame::request_to_send, d.header.signature);
}

void PointToPoint::send_payload(Operation& operation) {
  Direction& d = operation.sending;
  Peer& peer = peer_of(d.peer);
  const bool in_parts = d.header.signature.on_device;
  const ConstBytes all = in_parts ? ConstBytes() : d.passage ? d.passage->sent() : ConstBytes(d.buffer.span());
  peer.spent += cost_of(d.buffer.bytes());
  d.state = Direction::State::header;
  d.ticket = all.empty() ? transport_.post_send(d.peer, d.header.bytes(), Traffic::p2p)
                         : transport_.post_header(d.peer, d.header.bytes(), Traffic::p2p);
  activate(d.peer);
  if (in_parts) {
    ++peer.listeners;
    return peer.sending_parts.push_back(&operation);
  }
  const CallerArrays arrays(all, {}, operation.owner);
  // If no poll has followed the previous start, many messages are being posted, and one follows the last of them.
  const bool is_batched = all.size() <= kBatched && operation.number > polled_at_ + 1;
  if (!all.empty())
    d.transfer.ticket = is_batched ? transport_.post_batched(d.peer, all, Traffic::p2p)
                                   : transport_.post_send(d.peer, all, Traffic::p2p);
  (peer.sending ? peer.last_sending->next_sending : peer.sending) = &operation;
  peer.last_sending = &operation;
}

void PointToPoint::send_requested(Operation& operation) {
  Direction& d = operation.sending;
  peer_of(d.peer).requested.erase(d.sequence);
  --peer_of(d.peer).listeners;
  d.header.frame = Frame::payload;
  d.header.signature.detail = d.sequence;
  send_payload(operation);
}

void PointToPoint::take_credit(int rank, uint64_t total) {
  Peer& peer = peer_of(rank);
  peer.credited = total;
  for (auto next = peer.requested.begin(); next != peer.requested.end();) {
    Operation& operation = *next++->second;
    const size_t bytes = operation.sending.buffer.bytes();
    if (has_credit(peer, bytes))
      send_requested(operation);
    else if (cost_of(bytes) <= widest())
      return;
  }
}

// Tells the receiver that the program waits for this send, which it may then have to buffer.
void PointToPoint::tell_blocked(Operation& operation) {
  Direction& d = operation.sending;
  lacks_credit_ |= operation.blocked() != 0;
  if (peer_of(d.peer).ignores_credit) return send_requested(operation);
  if (!std::exchange(d.has_sent_blocked, true)) notify(d.peer, Frame::blocked, {.detail = d.sequence});
}

void PointToPoint::notify(int rank, Frame frame, const Signature& signature) {
  Notice& notice = peer_of(rank).notices.emplace_back();
  notice.header.frame = frame, notice.header.signature = signature;
  notice.ticket = transport_.post_send(rank, notice.header.bytes(), Traffic::p2p);
  activate(rank);
}

void PointToPoint::advance_sends(int rank) {
  Peer& peer = peer_of(rank);
  // Programs mostly wait for their oldest or their newest send. look_around() finds the others.
  auto& requested = peer.requested;
  if (!requested.empty() && requested.begin()->second->blocked()) tell_blocked(*requested.begin()->second);
  if (!requested.empty() && requested.rbegin()->second->blocked()) tell_blocked(*requested.rbegin()->second);
  if (!peer.sending_parts.empty()) send_parts(rank);
  while (!peer.notices.empty() && transport_.test(peer.notices.front().ticket)) peer.notices.pop_front();
  for (; peer.sending; peer.sending = peer.sending->next_sending) {
    Operation& operation = *peer.sending;
    Direction& d = operation.sending;
    if (d.state == Direction::State::header && transport_.test(d.ticket)) d.state = Direction::State::payload;
    if (d.state == Direction::State::done) continue;  // It was cancelled.
    if (d.state != Direction::State::payload || !complete(d.transfer)) return;
    mark_done(operation, d);
  }
}

}  // namespace pycoll

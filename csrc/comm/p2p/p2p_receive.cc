// The receiving side of point-to-point messages: headers are read and matched with receives.
#include <algorithm>
#include <queue>

#include "comm/p2p/p2p.h"
#include "core/copy.h"
#include "core/memory_owner.h"

namespace pycoll {
namespace {

// Returns the first entry of a peer and a tag.
auto first_of(auto& entries, int rank, uint64_t tag) {
  const auto found = entries.lower_bound({rank, tag, 0});
  const bool is_there = found != entries.end() && get<0>(found->first) == rank && get<1>(found->first) == tag;
  return is_there ? found : entries.end();
}

}  // namespace

using Frame = MessageHeader::Frame;

PointToPoint::Messages::iterator PointToPoint::earliest_aside(uint64_t tag) {
  auto earliest = aside_.end();
  for (int rank = 0; rank < transport_.size() && !aside_.empty(); ++rank) {
    const auto found = first_of(aside_, rank, tag);
    if (found != aside_.end() && (earliest == aside_.end() || found->second.arrival < earliest->second.arrival))
      earliest = found;
  }
  return earliest;
}

void PointToPoint::post_receive(const Call& call, Operation& operation) {
  Direction& d = operation.receiving;
  d.buffer = call.out, d.passage = call.passage, d.tag = call.tag;
  d.peer = call.kind == Kind::recv ? call.root : call.source;
  d.state = Direction::State::queued;
  auto found = d.peer == kAnySource ? earliest_aside(d.tag) : first_of(aside_, d.peer, d.tag);
  if (found != aside_.end() && d.peer == kAnySource) {  // Another rank's message may be older, and still unread.
    listen_to_all(found->second.arrival);
    found = earliest_aside(d.tag);
  }
  if (found != aside_.end()) return adopt(operation, aside_.extract(found));
  const Key key{d.peer, d.tag, operation.number};
  if (spare_) {
    spare_.key() = key, spare_.mapped() = &operation;
    wanted_.insert(std::move(spare_));
  } else {
    wanted_.emplace(key, &operation);
  }
  if (d.peer == kAnySource) return void(++any_source_);
  ++peer_of(d.peer).listeners;
  activate(d.peer);
}

// Removes the earliest receive that takes this message from the queue.
PointToPoint::Operation* PointToPoint::take_wanting(int rank, uint64_t tag) {
  auto found = first_of(wanted_, rank, tag);
  if (const auto any = any_source_ ? first_of(wanted_, kAnySource, tag) : wanted_.end(); any != wanted_.end())
    if (found == wanted_.end() || any->second->number < found->second->number) found = any;
  if (found == wanted_.end()) return nullptr;
  Operation* const operation = found->second;
  unqueue(*operation);
  return operation;
}

void PointToPoint::unqueue(Operation& operation) {
  const Direction& d = operation.receiving;
  spare_ = wanted_.extract({d.peer, d.tag, operation.number});
  --(d.peer == kAnySource ? any_source_ : peer_of(d.peer).listeners);
}

bool PointToPoint::is_ready(const Call& call) {
  constexpr double kPollSeconds = 10e-6;  // seconds; about what it takes to leave a receive to the engine
  if (call.kind == Kind::send)
    return has_credit(peer_of(call.root), call.in.bytes()) && transport_.has_room(call.root, call.in.bytes());
  bool first = true;
  for (double end = 0;;) {
    if (const auto found = first_of(aside_, call.root, call.tag); found != aside_.end())
      return found->second.state == Message::State::posted && complete(found->second.transfer);
    if (peek(call.root)) {
      take_header(call.root);
      // The first message needs no clock read. Messages with other tags must not prolong the loop.
      if (std::exchange(first, false)) continue;
    }
    const double now = Deadline::now();
    if (end == 0) end = now + kPollSeconds;
    if (now > end) return false;
  }
}

// Whether the peer's next header has come. It stays there until take_header().
bool PointToPoint::peek(int rank) {
  Peer& peer = peer_of(rank);
  if (peer.has_header) return true;
  if (peer.has_part && !finish_part(rank)) return false;
  if (!peer.is_listening) peer.ticket = transport_.post_recv(rank, peer.header.bytes(), Traffic::p2p);
  peer.is_listening = true;
  if (!transport_.test(peer.ticket)) return false;
  peer.is_listening = false, peer.has_header = true, peer.arrival = 0;
  PYCOLL_CHECK_AS(TransportError, peer.header.is_valid(), "recv: rank ", name(transport_.rank()),
                  " got a damaged header from rank ", name(rank));
  return true;
}

// Estimates when the peer's header arrived from the sender's timestamp, since no transport reports that. Against clock
// skew, the result is clamped between the checks that found nothing and the first that found the header.
int64_t PointToPoint::arrival_of(Peer& peer) {
  if (peer.arrival || transport_.size() <= 2) return peer.arrival;
  const int64_t now = message_clock(), age = int32_t(uint32_t(now) - uint32_t(peer.header.signature.root));
  return peer.arrival = peer.earliest = std::min(now, std::max(now - age, peer.earliest));
}

// Takes headers in order of arrival, while a receive from any source is queued or they have arrived before `until`.
void PointToPoint::listen_to_all(int64_t until) {
  using Head = std::pair<int64_t, int>;
  std::priority_queue<Head, std::vector<Head>, std::greater<>> heads;
  const int64_t now = message_clock();
  const auto poll_peer = [&](int rank) {
    Peer& peer = peer_of(rank);
    while (peek(rank) && !peer.header.is_new_message()) take_header(rank);
    if (peer.has_header)
      heads.emplace(arrival_of(peer), rank);
    else
      peer.earliest = std::max(peer.earliest, std::exchange(peer.last_empty, now));
  };
  // MPI reports a received message only in the next test, so a single check that finds nothing proves nothing.
  for (int pass = 0; pass < (heads.empty() ? 1 : 2); ++pass)
    for (int rank = 0; rank < transport_.size(); ++rank)
      if (rank != transport_.rank() && !(pass && peer_of(rank).has_header)) poll_peer(rank);
  while (!heads.empty() && (any_source_ || heads.top().first < until)) {
    const int rank = heads.top().second;
    heads.pop();
    take_header(rank);
    if (any_source_ || until) poll_peer(rank);
  }
}

void PointToPoint::take_header(int rank) {
  Peer& peer = peer_of(rank);
  peer.has_header = false;
  Signature sent = peer.header.signature;
  sent.root = transport_.rank();
  switch (peer.header.frame) {
    case Frame::message: return take_message(rank, sent, true);
    case Frame::request_to_send: return take_message(rank, sent, false);
    case Frame::payload: return take_payload(rank, sent.detail);
    case Frame::clear_to_send:
      peer.ignores_credit = false;
      // New credit may have released the send meanwhile.
      if (const auto found = peer.requested.find(sent.detail); found != peer.requested.end()) {
        found->second->sending.is_cleared = true;
        send_requested(*found->second);
      }
      return;
    case Frame::blocked: peer.blocked.insert(sent.detail); return activate(rank);
    case Frame::credit: peer.ignores_credit = false; return take_credit(rank, sent.detail);
    case Frame::part:
    case Frame::part_in_outbox: return begin_part(rank);
    case Frame::part_taken: return release_part(rank);
    case Frame::closing: peer.its_closing = sent.detail;
  }
}

void PointToPoint::take_message(int rank, const Signature& sent, bool has_payload) {
  Peer& peer = peer_of(rank);
  const uint64_t sequence = ++peer.heard;
  if (has_payload) peer.accepted += cost_of(bytes_of(sent));
  Operation* const operation = take_wanting(rank, sent.detail);
  if (operation && has_payload) {
    operation->receiving.sequence = sequence;
    compare(*operation, rank, sent);
    if (!operation->error) return receive_in_place(*operation, sent);
  }
  const auto place =
      aside_.emplace(Key{rank, sent.detail, sequence}, Message{.signature = sent, .arrival = arrival_of(peer)}).first;
  if (has_payload)
    receive_aside(rank, place->second);
  else
    peer.requests.emplace(sequence, &place->second);
  if (operation) adopt(*operation, aside_.extract(place));
  if (!has_payload) widen(rank, bytes_of(sent));
}

void PointToPoint::take_payload(int rank, uint64_t sequence) {
  Peer& peer = peer_of(rank);
  const auto request = peer.requests.extract(sequence);
  PYCOLL_CHECK_AS(TransportError, !request.empty(), "recv: rank ", name(transport_.rank()), " got a payload from rank ",
                  name(rank), " that no header had announced");
  peer.blocked.erase(sequence);
  Message& message = *request.mapped();
  if (message.state == Message::State::requested) peer.accepted += cost_of(bytes_of(message.signature));
  Operation* const operation = message.receive;
  if (!operation) return receive_aside(rank, message);
  --peer.listeners;
  if (!operation->error) return receive_in_place(*operation, message.signature);
  receive_aside(rank, message);
  receiving_.push_back(operation);
  consume(operation->receiving, message.signature);
}

void PointToPoint::adopt(Operation& operation, Messages::node_type node) {
  Direction& d = operation.receiving;
  const auto [rank, tag, sequence] = node.key();
  d.message = std::move(node), d.state = Direction::State::aside, d.sequence = sequence;
  Message& message = d.message.mapped();
  message.receive = &operation;
  compare(operation, rank, message.signature);
  if (message.state == Message::State::posted) {
    receiving_.push_back(&operation);
    return consume(d, message.signature);
  }
  ++peer_of(rank).listeners;
  activate(rank);
  if (message.state == Message::State::requested) clear(rank, sequence, message);
}

// Binds a receive to its source, and checks the message against it. A message that does not fit becomes the receive's
// error, and is not written to the buffer.
void PointToPoint::compare(Operation& operation, int rank, const Signature& sent) {
  Direction& d = operation.receiving;
  d.peer = rank;
  d.matched = ticks();
  if (operation.work) operation.work->set_source(rank);
  if (operation.lenient && !d.passage && sent.dtype == d.buffer.dtype && sent.count < d.buffer.count)
    d.buffer.count = sent.count;
  if (sent.count == d.buffer.count && sent.dtype == d.buffer.dtype) return;
  operation.error = std::make_exception_ptr(MismatchError(
      concat("rank ", name(transport_.rank()), " called recv ", name_of(d.buffer.dtype), "[", d.buffer.count,
             "] from rank ", name(rank), "; rank ", name(rank), " called ", describe(sent))));
}

PointToPoint::Transfer PointToPoint::receive_payload(int rank, Buffer to, MessageStaging* passage,
                                                     const Signature& sent) {
  if (to.count == 0) return {};
  if (!sent.on_device) return {transport_.post_recv(rank, passage ? passage->received() : to.span(), Traffic::p2p)};
  Peer& peer = peer_of(rank);
  ++peer.listeners;
  activate(rank);
  peer.assemblies.push_back(std::make_shared<Assembly>(Assembly{{to.data, to.bytes(), DType::u8, to.device}, passage}));
  return {.assembly = peer.assemblies.back()};
}

void PointToPoint::receive_aside(int rank, Message& message) {
  const size_t bytes = bytes_of(message.signature);
  message.payload = std::make_unique_for_overwrite<std::byte[]>(bytes);
  message.transfer = receive_payload(rank, {message.payload.get(), bytes, DType::u8}, nullptr, message.signature);
  message.state = Message::State::posted;
}

void PointToPoint::receive_in_place(Operation& operation, const Signature& sent) {
  Direction& d = operation.receiving;
  const CallerArrays arrays({}, d.buffer.span(), operation.owner);
  d.transfer = receive_payload(d.peer, d.buffer, d.passage, sent);
  d.state = Direction::State::payload;
  receiving_.push_back(&operation);
  consume(d, sent);
}

bool PointToPoint::advance_receive(Operation& operation) {
  Direction& d = operation.receiving;
  if (d.state == Direction::State::payload) {
    if (!complete(d.transfer)) return false;
  } else if (d.state == Direction::State::aside) {
    Message& message = d.message.mapped();
    if (!complete(message.transfer)) return false;
    if (!operation.error && d.buffer.count)
      copy_into(d.passage ? d.passage->received().data() : d.buffer.data, message.payload.get(), d.buffer.bytes(),
                Stores::ordinary);
  } else {
    return true;  // It was cancelled.
  }
  d.message = {};
  mark_done(operation, d);
  return true;
}

}  // namespace pycoll

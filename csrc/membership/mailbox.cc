#include "membership/mailbox.h"

#include "transport/wakeup.h"

namespace pycoll::elastic {
namespace {

constexpr double kRest = 0.0002;        // seconds between two polls, if the transport has no wakeup
constexpr uint64_t kLongest = 1 << 26;  // the longest letter, in bytes

template <class T>
Bytes bytes_of(T& object) {
  return {reinterpret_cast<std::byte*>(&object), sizeof object};
}
Bytes bytes_of(std::string& text) {
  return {reinterpret_cast<std::byte*>(text.data()), text.size()};
}

}  // namespace

Mailbox::Mailbox(std::shared_ptr<Transport> transport) : transport_(std::move(transport)) {}

void Mailbox::listen_to(int peer) {
  if (peer != transport_->rank() && incoming_.try_emplace(peer).second) listen(peer);
}

// Posts the receive of a header. If that fails, the peer is merely not heard; Peers reports that it is gone or cut off.
void Mailbox::listen(int peer) {
  Incoming& incoming = incoming_.at(peer);
  incoming.in_body = false;
  try {
    incoming.ticket = transport_->post_recv(peer, bytes_of(incoming.header), Traffic::membership);
  } catch (const Error&) {
    incoming.broken = true;
  }
}

void Mailbox::send(int to, uint32_t generation, MembershipMessage::Kind kind, std::string bytes) {
  Outgoing& letter = outgoing_.emplace_back(Outgoing{to, {generation, kind, bytes.size()}, std::move(bytes), 0, 0});
  try {
    if (letter.body.empty()) {
      letter.header_ticket = transport_->post_send(to, bytes_of(letter.header), Traffic::membership);
      return;
    }
    letter.header_ticket = transport_->post_header(to, bytes_of(letter.header), Traffic::membership);
    letter.body_ticket = transport_->post_send(to, bytes_of(letter.body), Traffic::membership);
  } catch (const Error&) {
    letter.sent = true;
  }
}

bool Mailbox::has_sent(int to) const {
  for (const Outgoing& letter : outgoing_)
    if (letter.to == to && !letter.sent) return false;
  return true;
}

void Mailbox::move_on() {
  for (Outgoing& letter : outgoing_) {
    try {
      if (!letter.header_sent) letter.header_sent = transport_->test(letter.header_ticket);
      if (letter.header_sent) letter.sent = letter.body.empty() || transport_->test(letter.body_ticket);
    } catch (const Error&) {
      letter.sent = true;
    }
  }
  outgoing_.remove_if([](const Outgoing& letter) { return letter.sent; });
}

std::optional<MembershipMessage> Mailbox::take_from(int peer) {
  Incoming& incoming = incoming_.at(peer);
  const Wakeup* const wakeup = transport_->wakeup();
  if (incoming.broken || (wakeup && !wakeup->may_be_done(incoming.ticket))) return {};
  try {
    if (!transport_->test(incoming.ticket)) return {};
    if (!incoming.in_body) {
      const uint64_t bytes = incoming.header.bytes;
      PYCOLL_CHECK_AS(TransportError, bytes <= kLongest, "membership: got a message of ", bytes,
                      " bytes, wanted at most ", kLongest);
      incoming.body.resize(bytes);
      incoming.in_body = bytes > 0;
      if (incoming.in_body) {
        incoming.ticket = transport_->post_recv(peer, bytes_of(incoming.body), Traffic::membership);
        if (!transport_->test(incoming.ticket)) return {};
      }
    }
  } catch (const Error&) {
    incoming.broken = true;
    return {};
  }
  MembershipMessage letter{peer, incoming.header.generation, incoming.header.kind, std::move(incoming.body)};
  listen(peer);
  return letter;
}

std::optional<MembershipMessage> Mailbox::take() {
  if (Wakeup* const wakeup = transport_->wakeup()) wakeup->move();
  move_on();
  for (size_t i = 0; i < incoming_.size(); ++i) {
    const auto next = incoming_.upper_bound(turn_);
    turn_ = (next == incoming_.end() ? incoming_.begin() : next)->first;
    if (auto letter = take_from(turn_)) return letter;
  }
  return {};
}

std::optional<MembershipMessage> Mailbox::next(double seconds) {
  const size_t unsent = outgoing_.size();
  if (auto letter = take()) return letter;
  if (outgoing_.size() < unsent) return {};  // The caller may have waited for that alone.
  Wakeup* const wakeup = transport_->wakeup();
  if (!wakeup) {
    for (const Deadline deadline = Deadline::after(seconds); !deadline.passed();) {
      rest(kRest);
      if (auto letter = take()) return letter;
    }
    return {};
  }
  wakeup->prepare();
  std::optional<MembershipMessage> letter = take();
  wakeup->wait(letter || outgoing_.size() < unsent ? 0 : seconds);
  return letter ? std::move(letter) : take();
}

}  // namespace pycoll::elastic

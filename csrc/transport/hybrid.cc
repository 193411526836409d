#include "transport/hybrid.h"

namespace pycoll {

HybridTransport::HybridTransport(Transport& network, Transport& node, const std::vector<int>& node_of,
                                 std::function<bool()> has_messages)
    : Transport(network.rank(), network.size()),
      network_(network),
      node_(node),
      has_messages_(std::move(has_messages)),
      node_rank_(node_of.size(), -1) {
  for (size_t peer = 0; peer < node_of.size(); ++peer) {
    if (node_of[peer] != node_of[size_t(rank())]) continue;
    node_rank_[peer] = int(neighbours_.size());
    neighbours_.push_back(int(peer));
  }
  offload = network.offload;
  node.peers().set_group(&network.peers(), neighbours_);
}

Transport::Ticket HybridTransport::post(auto method, int peer, auto bytes, Traffic traffic) {
  const int local = node_rank_[size_t(peer)];
  const bool is_local = local >= 0, is_collective = traffic == Traffic::collective;
  side(is_local).set_tag(tag_of(Traffic::collective));
  const Ticket inner = (side(is_local).*method)(is_local ? local : peer, bytes, traffic);
  if (free_.empty()) {
    free_.push_back(posted_.size());
    posted_.emplace_back();
  }
  const Ticket ticket = free_.back();
  free_.pop_back();
  posted_[ticket] = {inner, peer, is_local, is_collective};
  open_[is_local] += is_collective;
  return ticket;
}

Transport::Ticket HybridTransport::post_send(int peer, ConstBytes bytes, Traffic traffic) {
  return post(&Transport::post_send, peer, bytes, traffic);
}

Transport::Ticket HybridTransport::post_typed(int peer, TypedBytes bytes, Traffic traffic) {
  return post(&Transport::post_typed, peer, bytes, traffic);
}

Transport::Ticket HybridTransport::post_header(int peer, ConstBytes bytes, Traffic traffic) {
  return post(&Transport::post_header, peer, bytes, traffic);
}

Transport::Ticket HybridTransport::post_batched(int peer, ConstBytes bytes, Traffic traffic) {
  return post(&Transport::post_batched, peer, bytes, traffic);
}

Transport::Ticket HybridTransport::post_recv(int peer, Bytes bytes, Traffic traffic) {
  return post(&Transport::post_recv, peer, bytes, traffic);
}

std::vector<int> HybridTransport::senders() {
  std::vector<int> peers = network_.senders();
  for (const int local : node_.senders()) peers.push_back(neighbours_[size_t(local)]);
  return peers;
}

void HybridTransport::release(Ticket ticket) {
  open_[posted_[ticket].is_local] -= posted_[ticket].is_collective;
  free_.push_back(ticket);
}

bool HybridTransport::test(Ticket ticket) {
  if (!side(posted_[ticket].is_local).test(posted_[ticket].ticket)) return false;
  release(ticket);
  return true;
}

// A rank with nothing on the network waits in shared memory, where it can sleep even under MPI.
void HybridTransport::wait(Ticket ticket, Deadline deadline) {
  const Posted posted = posted_[ticket];
  if (!open_[!posted.is_local] && !(posted.is_local && has_messages_())) {
    side(posted.is_local).wait(posted.ticket, deadline);
    return release(ticket);
  }
  bool is_done = false;
  const auto ready = [&] {
    if (!is_done && !(is_done = test(ticket))) side(!posted.is_local).progress();
    return is_done;
  };
  network_.wait_until(ready, posted.peer, deadline);
}

void HybridTransport::wait_until(const std::function<bool()>& ready, int peer, Deadline deadline) {
  const int local = peer == kAnySource ? -1 : node_rank_[size_t(peer)];
  const bool needs_network = local < 0 || open_[false] || has_messages_() || !peers().in_collective();
  needs_network ? network_.wait_until(ready, peer, deadline) : node_.wait_until(ready, local, deadline);
}

void HybridTransport::progress() {
  node_.progress();
  progress_network();
}

bool HybridTransport::progress_network() {
  if (open_[false]) network_.progress();
  return open_[false];
}

void HybridTransport::abandon() {
  network_.abandon();
  node_.abandon();
}

}  // namespace pycoll

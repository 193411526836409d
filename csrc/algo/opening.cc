#include "algo/opening.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "pattern/rotation.h"

namespace pycoll::algo {
namespace {

constexpr size_t kAligned = 64;

Bytes bytes_of(Opening& opening) {
  return {reinterpret_cast<std::byte*>(&opening), sizeof opening};
}

// Of an operation that will not be: what others have sent for it is taken, and what this rank has sent arrives.
void drop_head_starts(Net& net, const std::array<Opening, kMostOpening>& openings, HeadStart& own, Scratch& scratch) {
  for (int peer = 0; peer < net.size(); ++peer) {
    if (peer == net.rank()) continue;
    const Opening& opening = openings[size_t(peer)];
    for (size_t left = opening.ahead; left > 0;) {
      const size_t bytes = std::min<size_t>(left, opening.each);
      net.recv(peer, scratch.get(bytes).first(bytes));
      left -= bytes;
    }
  }
  while (own.waits()) net.wait(own.take());
}

}  // namespace

bool open_operation(Net& net, const Signature& signature, ConstBytes input, HeadStart& head_start, Inputs& inputs,
                    Scratch& scratch) {
  std::array<Opening, kMostOpening> openings;
  std::array<Transport::Ticket, kMostOpening> receiving, sending, showing;
  const int rank = net.rank(), size = net.size();
  const pattern::Rotation rotation{rank, size};
  Opening own{signature, uint32_t(input.size()), 0, 0, {}};
  const bool follows = input.size() > sizeof own.payload;
  if (!input.empty() && !follows) std::memcpy(own.payload, input.data(), input.size());
  for (int peer = 0; peer < size; ++peer)
    if (peer != rank) receiving[size_t(peer)] = net.post_recv(peer, bytes_of(openings[size_t(peer)]));
  std::array<Opening, kMostOpening> owns;
  owns.fill(own);
  const std::vector<HeadStart::Message>& ahead = head_start.messages();
  size_t begun = 0;
  for (const HeadStart::Message& message : ahead) {
    Opening& to = owns[size_t(message.to)];
    to.ahead += uint32_t(message.bytes.size());
    to.each = std::max(to.each, uint32_t(message.bytes.size()));
  }
  for (int hop = 1; hop < size; ++hop) {  // each begins with another
    const int peer = rotation.to(hop);
    const bool leads = begun < ahead.size() && ahead[begun].to == peer;
    const Bytes opening = bytes_of(owns[size_t(peer)]);
    sending[size_t(peer)] = follows || leads ? net.post_header(peer, opening) : net.post_send(peer, opening);
    if (follows) showing[size_t(peer)] = net.post_send(peer, input);
    if (leads) head_start.sent(net.post_send(peer, ahead[begun++].bytes));
  }
  for (; begun < ahead.size(); ++begun) head_start.sent(net.post_send(ahead[begun].to, ahead[begun].bytes));

  bool agreed = true;
  size_t total = 0;
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank) continue;
    net.wait(receiving[size_t(peer)]);
    const Opening& opening = openings[size_t(peer)];
    agreed &= opening.signature == signature;
    total += (opening.bytes + kAligned - 1) / kAligned * kAligned;
  }
  net.all_came();
  // What follows is received also where ranks do not agree: the next message is found where it should be.
  std::byte* at = total ? scratch.get(total).data() : nullptr;
  inputs.assign(size_t(size), nullptr);
  for (int peer = 0; peer < size; ++peer) {
    const Opening& opening = openings[size_t(peer)];
    if (peer == rank || opening.bytes == 0) continue;
    if (opening.bytes > sizeof opening.payload)
      receiving[size_t(peer)] = net.post_recv(peer, {at, opening.bytes});
    else
      std::memcpy(at, opening.payload, opening.bytes);
    inputs[size_t(peer)] = at;
    at += (opening.bytes + kAligned - 1) / kAligned * kAligned;
  }
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank) continue;
    if (openings[size_t(peer)].bytes > sizeof Opening::payload) net.wait(receiving[size_t(peer)]);
    net.wait(sending[size_t(peer)]);
    if (follows) net.wait(showing[size_t(peer)]);
  }
  if (!agreed) drop_head_starts(net, openings, head_start, scratch);
  return agreed;
}

}  // namespace pycoll::algo

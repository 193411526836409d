#include "algo/handshake.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "algo/local.h"
#include "pattern/hypercube.h"
#include "pattern/rotation.h"

namespace pycoll::algo {
namespace {

constexpr size_t kAligned = 64;

Bytes bytes_of(Handshake& header) {
  return {reinterpret_cast<std::byte*>(&header), sizeof header};
}

// After a mismatch, the early sends are received and discarded, so that the next collective does not read them.
void drain_early_sends(Net& net, const std::array<Handshake, kMaxAllPairsRanks>& received, EarlySends& own,
                       Scratch& scratch) {
  for (int peer = 0; peer < net.size(); ++peer) {
    if (peer == net.rank()) continue;
    const Handshake& header = received[size_t(peer)];
    for (size_t left = header.ahead; left > 0;) {
      const size_t bytes = std::min<size_t>(left, header.each);
      net.recv(peer, scratch.get(bytes).first(bytes));
      left -= bytes;
    }
  }
  while (own.waits()) net.wait(own.take());
}

}  // namespace

void DoublingHandshake::start(const Signature& signature, ConstBuffer in, Scratch& scratch) {
  other_ = own_ = {signature, uint32_t(in.bytes()), 0, {}};
  memory_ = scratch.get(2 * kMaxHandshakeSum);
  sum_ = {in.bytes() > sizeof own_.payload ? memory_.data() : own_.payload, in.count, in.dtype};
  copy_into(sum_, in);
  dimension_ = -1;
}

// Returns the peer's sum. Either peer may be kNobody. A sum is received after a mismatch too, so that the next
// collective does not read it.
ConstBuffer DoublingHandshake::exchange(Net& net, int to, int from) {
  const bool follows = to != kNobody && own_.bytes > sizeof own_.payload;
  if (!std::exchange(is_posted_, true)) {
    const ConstBytes header = std::as_bytes(std::span(&own_, 1));
    if (from != kNobody) receiving_ = net.post_recv(from, std::as_writable_bytes(std::span(&other_, 1)));
    if (to != kNobody) sending_ = follows ? net.post_header(to, header) : net.post_send(to, header);
    if (follows) sending_sum_ = net.post_send(to, sum_.span());
  }
  if (from != kNobody) {
    net.await_arrival(receiving_);
    PYCOLL_CHECK_AS(TransportError, other_.bytes <= kMaxHandshakeSum, name_of(own_.signature.kind), ": rank ",
                    net.world_rank(from), " announced ", other_.bytes, " bytes, wanted at most ", kMaxHandshakeSum);
    if (other_.bytes > sizeof other_.payload) net.recv(from, memory_.subspan(kMaxHandshakeSum, other_.bytes));
  }
  if (to != kNobody) net.wait(sending_);
  if (follows) net.wait(sending_sum_);
  is_posted_ = false;
  if (from != kNobody && (other_.differs || other_.signature != own_.signature || other_.bytes != own_.bytes)) {
    own_.differs = 1;
    own_.bytes = 0;
    sum_.count = 0;
  }
  return {other_.bytes > sizeof other_.payload ? &memory_[kMaxHandshakeSum] : other_.payload, sum_.count, sum_.dtype};
}

bool DoublingHandshake::finish(Net& net, Buffer out, Reduction reduction) {
  const auto cube = pattern::Hypercube::of(net.rank(), net.size());
  if (cube.is_extra()) {
    const ConstBuffer whole = exchange(net, cube.fold_partner(), cube.fold_partner());
    copy_into(sum_, whole);
  } else {
    for (int& d = dimension_; d < cube.dimensions(); ++d) {
      if (d < 0 && !cube.folds()) continue;
      ConstBuffer upper =
          d < 0 ? exchange(net, kNobody, cube.fold_partner()) : exchange(net, cube.neighbour(d), cube.neighbour(d));
      ConstBuffer lower = sum_;
      if (d >= 0 && cube.is_upper(d)) std::swap(lower, upper);
      if (sum_.count) kernels::reduce_into(sum_, lower, upper, reduction.op);
    }
    if (sum_.count) complete(sum_, reduction.divisor);
    if (cube.folds()) exchange(net, cube.fold_partner(), kNobody);
  }
  if (!own_.differs) copy_into(out, sum_);
  return !own_.differs;
}

void AllPairsHandshake::start(Net& net, const Signature& signature, ConstBuffer input, const Layout* chunks,
                              EarlySends& early_sends) {
  const int rank = net.rank(), size = net.size();
  const pattern::Rotation rotation{rank, size};
  for (int peer = 0; peer < size; ++peer)
    if (peer != rank) receiving_[size_t(peer)] = net.post_recv(peer, bytes_of(received_[size_t(peer)]));
  std::fill_n(sent_.begin(), size, Handshake{signature, 0, 0, 0, last ? last->rank : 0, {}});
  const std::vector<EarlySends::Message>& ahead = early_sends.messages();
  size_t begun = 0;
  for (const EarlySends::Message& message : ahead) {
    Handshake& to = sent_[size_t(message.to)];
    to.ahead += uint32_t(message.bytes.size());
    to.each = std::max(to.each, uint32_t(message.bytes.size()));
  }
  for (int hop = 1; hop < size; ++hop) {  // Each rank begins with a different peer.
    const int peer = rotation.to(hop);
    const bool leads = begun < ahead.size() && ahead[begun].to == peer;
    const TypedBytes part = chunks ? input[(*chunks)[size_t(peer)]] : input;
    const bool follows = part.size() > sizeof Handshake::payload;
    sent_[size_t(peer)].bytes = uint32_t(part.size());
    if (!follows) std::ranges::copy(part, sent_[size_t(peer)].payload);
    const Bytes header = bytes_of(sent_[size_t(peer)]);
    sending_[size_t(peer)] = follows || leads ? net.post_header(peer, header) : net.post_send(peer, header);
    if (follows) sending_input_[size_t(peer)] = net.post_send(peer, part);
    if (leads) early_sends.sent(net.post_send(peer, ahead[begun++].bytes));
  }
  for (; begun < ahead.size(); ++begun) early_sends.sent(net.post_send(ahead[begun].to, ahead[begun].bytes));
  arrived_ = 0;
  if (last) last->since = Deadline::now();
}

bool AllPairsHandshake::finish(Net& net, EarlySends& early_sends, Inputs& inputs, Scratch& scratch) {
  const int rank = net.rank(), size = net.size();
  for (; arrived_ < size; ++arrived_) {
    if (arrived_ == rank) continue;
    net.await_arrival(receiving_[size_t(arrived_)]);
    if (last) last->note(received_[size_t(arrived_)].last);
  }
  bool agreed = true;
  size_t total = 0;
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank) continue;
    const Handshake& header = received_[size_t(peer)];
    agreed &= header.signature == sent_[size_t(peer)].signature;
    total += (header.bytes + kAligned - 1) / kAligned * kAligned;
  }
  net.all_came();
  // Inputs are received after a mismatch too, so that the next collective does not read them.
  std::byte* at = total ? scratch.get(total).data() : nullptr;
  inputs.assign(size_t(size), nullptr);
  for (int peer = 0; peer < size; ++peer) {
    const Handshake& header = received_[size_t(peer)];
    if (peer == rank || header.bytes == 0) continue;
    if (header.bytes > sizeof header.payload)
      receiving_[size_t(peer)] = net.post_recv(peer, {at, header.bytes});
    else
      std::memcpy(at, header.payload, header.bytes);
    inputs[size_t(peer)] = at;
    at += (header.bytes + kAligned - 1) / kAligned * kAligned;
  }
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank) continue;
    if (received_[size_t(peer)].bytes > sizeof Handshake::payload) net.wait(receiving_[size_t(peer)]);
    net.wait(sending_[size_t(peer)]);
    if (sent_[size_t(peer)].bytes > sizeof Handshake::payload) net.wait(sending_input_[size_t(peer)]);
  }
  if (!agreed) drain_early_sends(net, received_, early_sends, scratch);
  return agreed;
}

}  // namespace pycoll::algo

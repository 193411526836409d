#include "comm/cuda/peer_exchange.h"

#include <utility>

#include "kernels/values.h"

namespace pycoll {

size_t PeerExchange::bytes_of(const kernels::Chunk& chunk) const {
  return chunk.count ? kernels::round_up(codec_.payload_bytes(chunk), 16) : 0;
}

size_t PeerExchange::largest(const kernels::Chunks& chunks) const {
  size_t bytes = 0;
  for (const kernels::Chunk& chunk : chunks) bytes = std::max(bytes, bytes_of(chunk));
  return bytes;
}

size_t PeerExchange::total(const kernels::Chunks& chunks) const {
  size_t bytes = 0;
  for (const kernels::Chunk& chunk : chunks) bytes += bytes_of(chunk);
  return bytes;
}

// Returns the value of Chunks::barriers for payloads that would take `bytes` of an inbox.
const uint64_t* PeerExchange::barriers_if_fits(size_t bytes) const {
  if (!codec_.uses_inboxes() || node_.hosts_wait() || bytes > DevicePipeline::kHalfBytes) return nullptr;
  return node_.exchange(deadline_).meeting.cells[rank_] + rank_;
}

void PeerExchange::send(const kernels::Chunks& outgoing, const DeviceRouting& routing, const Write& write) {
  if (!outgoing.barriers) {
    write(outgoing, {});
    return node_.run(routing, deadline_);
  }
  node_.account(routing);
  node_.run(node_.exchange(deadline_), deadline_, [&](const DeviceExchange& all) { write(outgoing, all.meeting); });
}

kernels::Chunks PeerExchange::scatter(const kernels::Chunks& chunks, Own own, const Write& write) {
  DeviceRouting routing{.longest = largest(chunks)};
  kernels::Chunks outgoing, incoming;
  outgoing.barriers = incoming.barriers = barriers_if_fits(routing.longest * chunks.size);
  const bool direct = outgoing.barriers;
  const size_t slot = bytes_of(chunks.of[rank_]);
  std::byte* const landing =
      direct ? node_.inbox(int(rank_)) : scratch_.get(slot * (chunks.size - 1) + total(chunks)).data();
  std::byte* spare = landing + slot * chunks.size;
  for (size_t peer = 0; peer < chunks.size; ++peer) {
    kernels::Chunk sent = chunks.of[peer], received = chunks.of[rank_];
    if (peer != rank_ || own == Own::encoded) sent.payload = received.payload = landing + peer * slot;
    if (peer != rank_) {
      const size_t bytes = bytes_of(sent);
      sent.payload = direct ? node_.inbox(int(peer)) + rank_ * bytes : std::exchange(spare, spare + bytes);
      routing.sent[peer] = {sent.payload, bytes};
      routing.received[peer] = {received.payload, slot};
    }
    if (sent.payload && sent.count) outgoing.push_back(sent);
    incoming.push_back(received);
  }
  send(outgoing, routing, write);
  return incoming;
}

// In the direct case a rank writes its payload once, into its own inbox, and its peers read it there.
kernels::Chunks PeerExchange::gather(const kernels::Chunks& chunks, const Write& write) {
  DeviceRouting routing{.longest = largest(chunks)};
  kernels::Chunks outgoing, incoming;
  outgoing.barriers = incoming.barriers = barriers_if_fits(routing.longest);
  const bool direct = outgoing.barriers;
  std::byte* spare = direct ? nullptr : scratch_.get(total(chunks)).data();
  for (size_t peer = 0; peer < chunks.size; ++peer) {
    kernels::Chunk chunk = chunks.of[peer];
    if (chunk.count == 0) continue;
    chunk.payload = direct ? node_.inbox(int(peer)) : std::exchange(spare, spare + bytes_of(chunk));
    routing.received[peer] = {chunk.payload, bytes_of(chunk)};
    incoming.push_back(chunk);
    if (peer == rank_) outgoing.push_back({chunk.payload, 0, chunk.count, chunk.entries});
  }
  std::fill_n(routing.sent, chunks.size, routing.received[rank_]);
  routing.sent[rank_] = routing.received[rank_] = {};
  send(outgoing, routing, write);
  return incoming;
}

}  // namespace pycoll

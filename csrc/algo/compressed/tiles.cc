// Allreduce of the largest elements of each tile. The result has every rank's entries, added in rank order, and its
// bits depend neither on the link nor on which of two ways the payloads take.
//
// Cost of P ranks, S bytes encoded, D bytes dense: one shot, (P-1) S sent by each in one round. Where that is more,
// (S + D)(P-1)/P in two: each rank sends whole tiles to their owners, which add them up and send the sums to all,
// dense. Many ranks pass payloads on for each other: ceil(log2 P) rounds for each of those, and S log2(P) / 2 to the
// owners.
#include "algo/compressed/relayed_shots.h"
#include "algo/local.h"

namespace pycoll::algo {
namespace {

void through_owners(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  const codec::Codec& codec = compression.codec;
  codec::Report& report = compression.feedback.report;
  Stopwatch clock;
  const size_t ranks = size_t(net.size()), rank = size_t(net.rank());
  const Layout chunks =
      (relays(compression) ? spread_layout : layout_of_tiles)(in.count, codec.properties().tile, ranks);
  std::vector<size_t> bytes;
  for (const Range& chunk : chunks) bytes.push_back(compression.payloads.bytes(codec, chunk.count));
  const Layout sent = layout_of(bytes), received = layout_of(std::vector<size_t>(ranks, bytes[rank]));
  const Buffer memory = borrow(compression.sums, total_of(sent) + total_of(received), DType::u8);
  const Buffer outgoing = memory[{0, total_of(sent)}], landed = memory[{total_of(sent), total_of(received)}];
  std::vector<codec::Part> parts;
  std::vector<ConstBytes> payloads;
  for (size_t peer = 0; peer < ranks; ++peer) {
    parts.push_back({chunks[peer], outgoing[sent[peer]].span()});
    payloads.push_back(landed[received[peer]].span());
  }
  compression.payloads.encode(codec, in, compression.residual, {}, parts);
  report.encode = clock.lap(trace::Phase::encode);
  if (relays(compression))
    bruck_alltoall(net, outgoing, sent, landed, scratch);
  else
    pairwise_alltoall(net, outgoing, sent, landed, received);
  report.wire = clock.lap();
  compression.payloads.sum(codec, {out[chunks[rank]], compression.divisor}, payloads);
  report.decode = clock.lap(trace::Phase::decode);
  allgather_payloads(net, out, chunks, compression, scratch);
  report.wire += clock.lap();
  report.sent = codec.entries(in.count);
  report.kept = in.count;
}

}  // namespace

Layout layout_of_tiles(size_t count, size_t tile, size_t ranks) {
  Layout layout = layout_of(Partition{(count + tile - 1) / tile, ranks});
  for (Range& chunk : layout) {
    const size_t begin = std::min(count, chunk.begin * tile);
    chunk = {begin, std::min(count, chunk.end() * tile) - begin};
  }
  return layout;
}

bool tiles_take_one_shot(const codec::Codec& codec, int ranks) {
  const codec::Properties properties = codec.properties();
  return size_t(ranks - 1) * properties.tile_bytes <= properties.tile * sizeof(float);
}

void tiles_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  if (in.count == 0) return;
  if (tiles_take_one_shot(compression.codec, net.size())) return one_shot_allreduce(net, in, out, compression, scratch);
  through_owners(net, in, out, compression, scratch);
}

}  // namespace pycoll::algo

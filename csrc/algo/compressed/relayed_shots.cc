// Every encoding of a partial sum would add noise and hold back a part of it, which costs training far more than one
// call's error suggests. So the codec encodes a rank's terms once and the result once, as on few ranks.
//
// A reduce-scatter has two levels. Each rank sends its payloads straight to at most 64 others, each of which adds up
// the terms of W neighbouring chunks. These partial sums then meet in log2 W rounds, as bf16 or f32. W = 1 on up to
// 64 ranks. Sums of sparse payloads would have to be selected again, so these are passed on as they are, and added by
// their owners in rank order. An allgather passes payloads on as they are, and all ranks decode the same bytes.
//
// Cost of P ranks, S bytes encoded (a header of 32 bytes for each chunk that is not empty), q = ceil(log2 P):
//   reduce_scatter  1 + log2 W rounds   less than 1.5 S sent by a rank if chunks are equal and the codec has at least
//                                       one bit; sparse payloads take q rounds and about S q / 2
//   allgather       q rounds            S(P-1)/P
//
// A ring runs only if a call names it. Each shot takes P - 1 rounds and sends S(P-1)/P, but its reduce-scatter encodes
// the partial sum at every hop.
#include "algo/compressed/relayed_shots.h"

#include <bit>

#include "algo/local.h"
#include "algo/window.h"
#include "codec/cast.h"
#include "codec/floats.h"
#include "pattern/ring.h"

namespace pycoll::algo {
namespace {

constexpr size_t kWireAlignment = 4;
constexpr size_t kMostHolders = 64;  // A rank exchanges payloads with at most this many ranks, itself included.
constexpr size_t kMostInFlight = 32;

double bytes_of_element(const codec::Codec& codec) {
  constexpr size_t kSample = 1 << 16;
  return double(codec.most_bytes(kSample)) / kSample;
}

// Returns the codec for partial sums, whose rounding is negligible beside that of `codec`.
const codec::Codec& codec_of_partial_sums(const codec::Codec& codec) {
  static const codec::Codec *const bf16 = codec::make_cast(kernels::ValueFormat::bf16).release(),
                                   *const f32 = codec::make_cast(kernels::ValueFormat::f32).release();
  return bytes_of_element(codec) < 1.5 ? *bf16 : *f32;
}

// Returns W, the largest power of two whose partial sums take at most half the bytes of the whole array's payloads.
size_t chunks_of_holder(const codec::Codec& codec, size_t ranks) {
  if (ranks <= kMostHolders) return 1;
  const double share = bytes_of_element(codec) / bytes_of_element(codec_of_partial_sums(codec)) / 2;
  const size_t affordable = std::bit_floor(size_t(double(ranks) * std::min(1.001 * share, 0.5)));
  return std::max(affordable, std::bit_ceil((ranks + kMostHolders - 1) / kMostHolders));
}

// Returns the blocks that go to each holder, which is as far above this rank as its first block. The distances are
// multiples of `width` in both directions, so that a rank sends to the ranks from which it receives, and needs half the
// connections.
std::vector<Range> groups_of_blocks(size_t ranks, size_t width) {
  const size_t groups = (ranks + width - 1) / width;
  const auto begin = [&](size_t group) {
    return group <= groups / 2 ? group * width : ranks - (groups - group) * width;
  };
  std::vector<Range> all;
  for (size_t group = 0; group < groups; ++group) all.push_back({begin(group), begin(group + 1) - begin(group)});
  return all;
}

// Returns the range that covers some consecutive ranges of a layout.
Range span_of(const Layout& layout, Range places) {
  return {layout[places.begin].begin, layout[places.end() - 1].end() - layout[places.begin].begin};
}

// Returns the payloads of the first `count` blocks, which lie side by side in `landed`.
std::vector<codec::Part> parts_in(Buffer landed, const Layout& blocks, const Layout& wires, size_t count, int source) {
  std::vector<codec::Part> parts;
  for (size_t block = 0; block < count; ++block) parts.push_back({blocks[block], landed[wires[block]].span(), source});
  return parts;
}

// Returns the layout rotated to begin with chunk `first`.
Layout rotated(const Layout& layout, size_t first) {
  std::vector<size_t> counts(layout.size());
  for (size_t i = 0; i < counts.size(); ++i) counts[i] = layout[(first + i) % layout.size()].count;
  return layout_of(counts);
}

}  // namespace

size_t carried(const Compression& compression, std::span<const codec::Part> parts) {
  size_t elements = 0;
  for (const codec::Part& part : parts)
    elements += compression.payloads.carried(compression.codec, part.payload, part.range.count);
  return elements;
}

Layout spread_layout(size_t count, size_t unit, size_t ranks) {
  const size_t units = (count + unit - 1) / unit;
  const auto bound = [&](size_t rank) { return std::min(count, (units * rank + ranks - 1) / ranks * unit); };
  Layout layout(ranks);
  for (size_t rank = 0; rank < ranks; ++rank) layout[rank] = {bound(rank), bound(rank + 1) - bound(rank)};
  return layout;
}

Layout wires_of(const Layout& layout, const codec::Codec& codec, codec::Payloads& payloads) {
  std::vector<size_t> bytes;
  for (const Range& chunk : layout)
    bytes.push_back(kernels::round_up(payloads.bytes(codec, chunk.count), kWireAlignment));
  return layout_of(bytes);
}

void complete_sum(Buffer sum, Range range, const Compression& compression) {
  if (sum.count == 0) return;
  if (const Buffer residual = residual_to_add(compression, range); residual.data) {
    kernels::add_into(sum, residual, ReduceOp::sum);
    kernels::clear(residual);
  }
  complete(sum, compression.divisor);
}

RelayedShots::RelayedShots(Net& net, const Layout& layout, const Compression& compression, Scratch& scratch)
    : net_(net),
      layout_(layout),
      compression_(compression),
      scratch_(scratch),
      wires_(wires_of(layout, compression.codec, compression.payloads)) {}

void RelayedShots::reduce_scatter(ConstBuffer in, Buffer sums) {
  if (compression_.algo == Algo::ring)
    add_along_ring(in, sums);
  else if (compression_.codec.properties().is_sparse)
    add_at_owners(in, sums);
  else
    add_on_two_levels(in, sums);
  report().decode += clock_.lap(trace::Phase::decode);
}

void RelayedShots::allreduce(ConstBuffer in, Buffer out) {
  const Range own = layout_[size_t(net_.rank())];
  const Buffer sums = is_half(out.dtype) ? borrow(compression_.sums, own.count, DType::f32) : out[own];
  reduce_scatter(in, sums);
  allgather(sums, out, residual_in(compression_.residual, own));
}

void RelayedShots::add_on_two_levels(ConstBuffer in, Buffer sums) {
  const size_t width = chunks_of_holder(compression_.codec, layout_.size());
  Layout blocks = rotated(layout_, size_t(net_.rank()));
  blocks.resize(width);
  Scratch held = scratch_.another();
  const Buffer partial = borrow(held, total_of(blocks), DType::f32);
  for (size_t block = 0; block < width; ++block) kernels::convert_into(partial[blocks[block]], in[chunk(block)]);
  add_terms(in, partial, blocks);
  if (width > 1) add_partial_sums(partial, blocks);
  complete_sum(partial[blocks[0]], chunk(0), compression_);
  kernels::convert_sparing_zeros(sums, partial[blocks[0]]);
}

void RelayedShots::add_terms(ConstBuffer in, Buffer partial, const Layout& blocks) {
  const size_t rank = size_t(net_.rank()), ranks = layout_.size();
  const Layout wires = rotated(wires_, rank);
  const std::vector<Range> groups = groups_of_blocks(ranks, blocks.size());
  const size_t each = span_of(wires, groups[0]).count;
  const Buffer memory = borrow(scratch_, total_of(wires) + each * groups.size(), DType::u8);
  const auto landing = [&](size_t group) {
    return memory[{total_of(wires) + each * group, span_of(wires, {0, groups[group].count}).count}];
  };
  const auto source = [&](size_t group) { return int((rank + ranks - groups[group].begin) % ranks); };

  std::vector<codec::Part> parts;
  for (size_t block = blocks.size(); block < ranks; ++block)
    parts.push_back({chunk(block), memory[wires[block]].span()});
  compression_.payloads.encode(compression_.codec, in, compression_.residual, moment_of(compression_, uint32_t(rank)),
                               parts);
  report().sent += carried(compression_, parts);
  report().encode += clock_.lap(trace::Phase::encode);

  Window window(net_, kMostInFlight);
  for (size_t group = 1; group < groups.size(); ++group) {
    window.make_room();
    window.exchange(int((rank + groups[group].begin) % ranks), memory[span_of(wires, groups[group])].span(),
                    source(group), landing(group).span());
  }
  window.finish_all();
  report().wire += clock_.lap();
  for (size_t group = 1; group < groups.size(); ++group)
    if (const size_t count = groups[group].count; landing(group).count)
      compression_.payloads.add(compression_.codec, partial[span_of(blocks, {0, count})],
                                parts_in(landing(group), blocks, wires, count, source(group)));
  report().decode += clock_.lap(trace::Phase::decode);
}

// In each round a rank sends the upper half of its blocks, and keeps the encoding error in its residual.
void RelayedShots::add_partial_sums(Buffer partial, const Layout& blocks) {
  const codec::Codec& codec = codec_of_partial_sums(compression_.codec);
  const Layout wires = wires_of(blocks, codec, compression_.payloads);
  const Buffer memory = borrow(scratch_, total_of(wires), DType::u8);
  Window window(net_, 1);
  for (size_t half = blocks.size() / 2; half > 0; half /= 2) {
    for (size_t block = half; block < 2 * half; ++block) {
      const codec::Part part{{0, blocks[block].count}, memory[wires[block]].span()};
      compression_.payloads.encode(codec, partial[blocks[block]], residual_in(compression_.residual, chunk(block)),
                                   moment_of(compression_, uint32_t(net_.rank()), chunk(block).begin), {&part, 1});
      report().sent += part.range.count;
    }
    report().encode += clock_.lap(trace::Phase::encode);
    const int above = (net_.rank() + int(half)) % net_.size(),
              below = (net_.rank() + net_.size() - int(half)) % net_.size();
    const Buffer landed = memory[span_of(wires, {0, half})];
    window.exchange(above, memory[span_of(wires, {half, half})].span(), below, landed.span());
    window.finish();
    report().wire += clock_.lap();
    if (landed.count)
      compression_.payloads.add(codec, partial[span_of(blocks, {0, half})],
                                parts_in(landed, blocks, wires, half, below));
    report().decode += clock_.lap(trace::Phase::decode);
  }
}

void RelayedShots::add_at_owners(ConstBuffer in, Buffer sums) {
  const size_t rank = size_t(net_.rank()), each = wires_[rank].count, all = total_of(wires_);
  const Range own = layout_[rank];
  Scratch held = scratch_.another();
  const Buffer memory = borrow(held, all + each * layout_.size(), DType::u8);
  const Buffer outgoing = memory[{0, all}], landed = memory[{all, each * layout_.size()}];
  std::vector<codec::Part> parts;
  std::vector<ConstBytes> payloads;
  for (size_t peer = 0; peer < layout_.size(); ++peer) {
    if (peer != rank) parts.push_back({layout_[peer], outgoing[wires_[peer]].span()});
    payloads.push_back(peer == rank ? Bytes() : landed[{peer * each, each}].span());
  }
  compression_.payloads.encode(compression_.codec, in, compression_.residual, moment_of(compression_, uint32_t(rank)),
                               parts);
  report().sent += carried(compression_, parts);
  report().encode += clock_.lap(trace::Phase::encode);
  bruck_alltoall(net_, outgoing, wires_, landed, scratch_);
  report().wire += clock_.lap();
  if (own.count)
    compression_.payloads.sum(compression_.codec,
                              {sums, compression_.divisor, in[own], codec::floats(residual_to_add(compression_, own))},
                              payloads);
}

// Each rank keeps the encoding error of its partial sums in its residual.
void RelayedShots::add_along_ring(ConstBuffer in, Buffer sums) {
  const pattern::Ring ring{net_.rank(), net_.size()};
  const size_t most = largest_of(wires_);
  const Buffer memory = borrow(scratch_, 2 * most, DType::u8);
  Scratch held = scratch_.another();
  const Buffer partial = borrow(held, largest_of(layout_), DType::f32);
  const auto range = [&](int round) { return layout_[size_t(ring.chunk(round))]; };
  const auto part = [&](int round, size_t offset, int source) {
    const Bytes payload = memory[{offset, wires_[size_t(ring.chunk(round))].count}].span();
    return codec::Part{{0, range(round).count}, payload, source};
  };
  const auto own_term = [&](int round) {
    const Buffer term = partial[{0, range(round).count}];
    kernels::convert_into(term, in[range(round)]);
    return term;
  };
  Window window(net_, 1);
  Buffer sum = own_term(0);
  for (int round = 0; round < ring.rounds(); ++round) {
    const codec::Part outgoing = part(round, 0, ring.rank), incoming = part(round + 1, most, ring.prev());
    compression_.payloads.encode(compression_.codec, sum, residual_in(compression_.residual, range(round)),
                                 moment_of(compression_, uint32_t(ring.rank), range(round).begin), {&outgoing, 1});
    report().sent += carried(compression_, {&outgoing, 1});
    report().encode += clock_.lap(trace::Phase::encode);
    window.exchange(ring.next(), outgoing.payload, ring.prev(), incoming.payload);
    sum = own_term(round + 1);
    window.finish();
    report().wire += clock_.lap();
    compression_.payloads.add(compression_.codec, sum, {&incoming, 1});
    report().decode += clock_.lap(trace::Phase::decode);
  }
  complete_sum(sum, chunk(0), compression_);
  kernels::convert_sparing_zeros(sums, sum);
}

size_t RelayedShots::allgather(ConstBuffer own, Buffer out, Buffer residual) {
  return allgather(own, out, residual, [&](Net& net, Buffer payloads, const Layout& layout, Scratch& scratch) {
    allgather_payloads(net, payloads, layout, compression_, scratch);
  });
}

size_t RelayedShots::allgather(ConstBuffer own, Buffer out, Buffer residual, const DenseAllgather& exchange) {
  const size_t rank = size_t(net_.rank());
  const Buffer all = borrow(scratch_, total_of(wires_), DType::u8);
  // Results use a random stream that no rank has. An average's error is scaled to one rank's contribution.
  const codec::Part mine{{0, own.count}, all[wires_[rank]].span()};
  compression_.payloads.encode(compression_.codec, own, residual, moment_of(compression_, ~0u, layout_[rank].begin),
                               {&mine, 1}, compression_.divisor);
  report().encode += clock_.lap(trace::Phase::encode);
  Scratch spare = scratch_.another();
  exchange(net_, all, wires_, spare);
  report().wire += clock_.lap();
  std::vector<codec::Part> parts;
  for (size_t owner = 0; owner < layout_.size(); ++owner)
    parts.push_back({layout_[owner], all[wires_[owner]].span(), int(owner)});
  compression_.payloads.decode(compression_.codec, out, parts);
  report().kept += carried(compression_, parts);
  report().decode += clock_.lap(trace::Phase::decode);
  return carried(compression_, {&mine, 1});
}

}  // namespace pycoll::algo

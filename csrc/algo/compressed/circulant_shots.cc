// A reduce-scatter adds on its way, so partial sums are encoded again. Every round that encodes adds about half the
// squared error of one encoding of the result, but carries half the bytes of the round before. So only the first rounds
// encode, and those that are short send f32: the error does not grow with P. Sums of sparse payloads would have to be
// selected again, so these are passed on as they are, and added by their owners in rank order. An allgather passes
// payloads on as they are, and all ranks decode the same bytes.
//
// Cost of P ranks, S bytes encoded (a header of 32 bytes for each chunk that is not empty), q = ceil(log2 P):
//   reduce_scatter  q rounds   less than 1.75 S sent by a rank if chunks are equal; of sparse payloads about S q / 2
//   allgather       q rounds   S(P-1)/P
#include "algo/compressed/circulant_shots.h"

#include "algo/local.h"
#include "algo/window.h"
#include "codec/floats.h"
#include "pattern/circulant.h"

namespace pycoll::algo {
namespace {

constexpr size_t kWireAlignment = 4;

// Whether so many of all chunks, in f32, are more than a quarter of the whole array's payloads.
bool is_worth_encoding(const codec::Codec& codec, int chunks, int ranks) {
  constexpr size_t kSample = 1 << 16;
  return 4 * size_t(chunks) * kSample * sizeof(float) > size_t(ranks) * codec.most_bytes(kSample);
}

// Partial sums of a round have up to 2^round terms, which f16 may not hold although it holds each term and the result.
// They travel divided by this, which is exact.
double headroom(const codec::Codec& codec, int round) {
  return codec.properties().has_narrow_range ? double(1 << round) : 1;
}

void rescale(Buffer x, double factor) {
  if (x.count && factor != 1) kernels::scale_into(x, x, factor);
}

void move_residual(Buffer sum, Buffer residual) {
  if (residual.count == 0) return;
  kernels::add_into(sum, residual, ReduceOp::sum);
  kernels::clear(residual);
}

// The counts of a layout from chunk `first` on, around the end.
Layout turned(const Layout& layout, size_t first) {
  std::vector<size_t> counts(layout.size());
  for (size_t i = 0; i < counts.size(); ++i) counts[i] = layout[(first + i) % layout.size()].count;
  return layout_of(counts);
}

}  // namespace

size_t carried(const Compression& how, std::span<const codec::Part> parts) {
  size_t elements = 0;
  for (const codec::Part& part : parts) elements += how.payloads.carried(how.codec, part.payload, part.range.count);
  return elements;
}

Layout spread_layout(size_t count, size_t unit, size_t ranks) {
  const size_t units = (count + unit - 1) / unit;
  const auto bound = [&](size_t rank) { return std::min(count, (units * rank + ranks - 1) / ranks * unit); };
  Layout layout(ranks);
  for (size_t rank = 0; rank < ranks; ++rank) layout[rank] = {bound(rank), bound(rank + 1) - bound(rank)};
  return layout;
}

CirculantShots::CirculantShots(Net& net, const Layout& layout, const Compression& how, Scratch& scratch)
    : net_(net), layout_(layout), how_(how), scratch_(scratch) {
  std::vector<size_t> bytes;
  for (const Range& chunk : layout) {
    const size_t most = how.payloads.bytes(how.codec, chunk.count);
    bytes.push_back((most + kWireAlignment - 1) / kWireAlignment * kWireAlignment);
  }
  wires_ = layout_of(bytes);
}

void CirculantShots::reduce_scatter(ConstBuffer in, Buffer sums) {
  if (how_.codec.properties().is_sparse)
    add_at_owners(in, sums);
  else
    add_on_the_way(in, sums);
  report().decode += clock_.lap(trace::Phase::decode);
}

void CirculantShots::allreduce(ConstBuffer in, Buffer out) {
  const Range own = layout_[size_t(net_.rank())];
  const Buffer sums = is_half(out.dtype) ? borrow(how_.sums, own.count, DType::f32) : out[own];
  reduce_scatter(in, sums);
  allgather(sums, out, residual_in(how_.residual, own));
}

// Block i of a rank is chunk (rank + i) mod P. A rank sends every block but its own once, and keeps what that loses.
void CirculantShots::add_on_the_way(ConstBuffer in, Buffer sums) {
  const pattern::Circulant graph{net_.rank(), net_.size()};
  const size_t rank = size_t(graph.rank);
  const Layout blocks = turned(layout_, rank), wires = turned(wires_, rank);
  const auto chunk = [&](size_t block) { return layout_[(rank + block) % layout_.size()]; };
  const auto encodes = [&](int round) { return is_worth_encoding(how_.codec, graph.blocks(round), graph.size); };
  const auto sent = [&](const Layout& of, int round) {
    return arc_of(of, graph.skip(round + 1), graph.blocks(round))[0];
  };
  const auto received = [&](const Layout& of, int round) { return arc_of(of, 0, graph.blocks(round))[0]; };
  size_t most_landed = 0;
  for (int round = 0; round < graph.rounds(); ++round)
    most_landed = std::max(
        most_landed, encodes(round) ? received(wires, round).count : received(blocks, round).count * sizeof(float));
  const size_t sum_bytes = kernels::round_up(total_of(blocks) * sizeof(float), 16);
  const Buffer memory = borrow(scratch_, sum_bytes + total_of(wires) + most_landed, DType::u8);
  const Buffer partial{memory.data, total_of(blocks), DType::f32, memory.device};
  const Buffer outgoing = memory[{sum_bytes, total_of(wires)}],
               landed = memory[{sum_bytes + outgoing.count, most_landed}];
  for (size_t block = 0; block < blocks.size(); ++block)
    kernels::convert_into(partial[blocks[block]], in[chunk(block)]);

  // Before round k a rank holds blocks [0, skip(k)), as in circulant_reduce_scatter.
  Window window(net_, 1);
  for (int round = 0; round < graph.rounds(); ++round) {
    const bool encoded = encodes(round);
    const double unit = headroom(how_.codec, round);
    for (size_t block = size_t(graph.skip(round + 1)); block < size_t(graph.skip(round)); ++block) {
      const Buffer sum = partial[blocks[block]], lost = residual_in(how_.residual, chunk(block));
      report().sent += sum.count;
      if (encoded) {
        for (const Buffer x : {sum, lost}) rescale(x, 1 / unit);
        const codec::Part part{{0, sum.count}, outgoing[wires[block]].span()};
        how_.payloads.encode(how_.codec, sum, lost, moment_of(how_, uint32_t(rank), chunk(block).begin), {&part, 1});
        rescale(lost, unit);
      } else {
        move_residual(sum, residual_to_add(how_, chunk(block)));
      }
    }
    report().encode += clock_.lap(trace::Phase::encode);
    const Buffer kept = partial[received(blocks, round)];
    const Buffer out = encoded ? outgoing[sent(wires, round)] : partial[sent(blocks, round)];
    const Buffer coming = landed[{0, encoded ? received(wires, round).count : kept.bytes()}];
    window.exchange(graph.above(round), out.span(), graph.below(round), coming.span());
    window.finish();
    report().wire += clock_.lap();
    if (encoded) {
      rescale(kept, 1 / unit);
      std::vector<codec::Part> parts;
      for (size_t block = 0; block < size_t(graph.blocks(round)); ++block)
        parts.push_back({blocks[block], coming[wires[block]].span(), graph.below(round)});
      how_.payloads.add(how_.codec, kept, parts);
      rescale(kept, unit);
    } else if (kept.count) {
      kernels::add_into(kept, {coming.data, kept.count, DType::f32, coming.device}, ReduceOp::sum);
    }
    report().decode += clock_.lap(trace::Phase::decode);
  }
  move_residual(partial[blocks[0]], residual_to_add(how_, chunk(0)));
  if (sums.count) complete(partial[blocks[0]], how_.divisor);
  kernels::convert_sparing_zeros(sums, partial[blocks[0]]);
}

void CirculantShots::add_at_owners(ConstBuffer in, Buffer sums) {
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
  how_.payloads.encode(how_.codec, in, how_.residual, moment_of(how_, uint32_t(rank)), parts);
  report().sent += carried(how_, parts);
  report().encode += clock_.lap(trace::Phase::encode);
  bruck_alltoall(net_, outgoing, wires_, landed, scratch_);
  report().wire += clock_.lap();
  if (own.count)
    how_.payloads.sum(how_.codec, {sums, how_.divisor, in[own], codec::floats(residual_to_add(how_, own))}, payloads);
}

size_t CirculantShots::allgather(ConstBuffer own, Buffer out, Buffer residual) {
  return allgather(own, out, residual, circulant_allgather);
}

size_t CirculantShots::allgather(ConstBuffer own, Buffer out, Buffer residual, const DenseAllgather& exchange) {
  const size_t rank = size_t(net_.rank());
  const Buffer all = borrow(scratch_, total_of(wires_), DType::u8);
  // The stream of a chunk is one that no rank has. What an average loses is kept in units of a contribution.
  const codec::Part mine{{0, own.count}, all[wires_[rank]].span()};
  how_.payloads.encode(how_.codec, own, residual, moment_of(how_, ~0u, layout_[rank].begin), {&mine, 1}, how_.divisor);
  report().encode += clock_.lap(trace::Phase::encode);
  Scratch spare = scratch_.another();
  exchange(net_, all, wires_, spare);
  report().wire += clock_.lap();
  std::vector<codec::Part> parts;
  for (size_t owner = 0; owner < layout_.size(); ++owner)
    parts.push_back({layout_[owner], all[wires_[owner]].span(), int(owner)});
  how_.payloads.decode(how_.codec, out, parts);
  report().kept += carried(how_, parts);
  report().decode += clock_.lap(trace::Phase::decode);
  return carried(how_, {&mine, 1});
}

}  // namespace pycoll::algo

// The reduce-scatter of many ranks for a call that names its algorithm, whose bits are promised (docs/stability.md).
//
// It adds on its way, so partial sums are encoded again. Every round that encodes adds about half the squared error of
// one encoding of the result, but carries half the bytes of the round before. So only the first rounds encode, and
// those that are short send f32. It takes ceil(log2 P) rounds, in which a rank sends less than 1.75 S.
#include "algo/compressed/circulant_shots.h"
#include "algo/local.h"
#include "algo/window.h"
#include "pattern/circulant.h"

namespace pycoll::algo {
namespace {

// Whether this many of all chunks, in f32, are more than a quarter of the whole array's payloads.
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

}  // namespace

// A rank sends every block but its own once, and keeps what that loses.
void CirculantShots::add_on_the_way(ConstBuffer in, Buffer sums) {
  const pattern::Circulant graph{net_.rank(), net_.size()};
  const size_t rank = size_t(graph.rank);
  const Layout blocks = turned(layout_, rank), wires = turned(wires_, rank);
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

}  // namespace pycoll::algo

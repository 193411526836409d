// RandomK: an allreduce (sum) of k float32, the same elements of every rank's array.
#include "algo/compressed/compressed.h"
#include "algo/compressed/stopwatch.h"
#include "algo/local.h"
#include "algo/select.h"
#include "algo/shared_memory/pipelined.h"
#include "codec/chunk_codecs.h"
#include "pattern/circulant.h"
#include "pattern/hypercube.h"

namespace pycoll::algo {
namespace {

// Returns the order in which an algorithm sums the chunk of `owner`, if that is known here.
std::optional<kernels::SumOrder> sum_order_of(Algo algo, int owner, int ranks) {
  kernels::SumOrder order;
  if (algo == Algo::doubling) {
    const auto cube = pattern::Hypercube::of(owner, ranks);
    for (int corner = 0; corner < cube.rest(); ++corner) order.add(2 * corner, 2 * corner + 1);
    for (int distance = 1; distance < cube.core(); distance *= 2)
      for (int corner = 0; corner < cube.core(); corner += 2 * distance)
        order.add(cube.rank_of(corner), cube.rank_of(corner + distance));
  } else if (algo == Algo::circulant) {
    const pattern::Circulant graph{owner, ranks};
    const auto holder = [&](int block) { return (owner + ranks - block) % ranks; };
    for (int round = 0; round < graph.rounds(); ++round)
      for (int block = 0; block < graph.blocks(round); ++block)
        order.add(holder(block), holder(block + graph.skip(round + 1)));
    order.root = uint32_t(owner);
  } else if (algo == Algo::ring) {
    for (int hop = 1; hop < ranks; ++hop) order.add((owner + hop + 1) % ranks, (owner + hop) % ranks);
    order.root = uint32_t(owner);
  } else {
    return {};
  }
  return order;
}

// Sums between the GPUs of a node, in the order of the algorithm that host arrays take, so that the bits are the same.
void sum_on_peers(Net& net, Buffer values, int divisor, Scratch& scratch) {
  const Algo algo = sum_inside_codec(values.bytes(), net.size());
  const auto order = sum_order_of(algo, net.rank(), net.size());
  if (!order) return dense_allreduce(net, algo, values, values, {ReduceOp::sum, divisor}, scratch);
  const size_t ranks = size_t(net.size());
  const Layout chunks = layout_of(Partition{values.count, ranks});
  const Buffer own = values[chunks[size_t(net.rank())]], terms = borrow(scratch, own.count * ranks, DType::f32);
  pipelined::alltoall(net, values, chunks, terms, layout_of(Partition{terms.count, ranks}), largest_of(chunks));
  codec::chunk_codecs().sum_in_order(own, terms, *order, divisor);
  pipelined::allgather(net, own, values, chunks);
}

}  // namespace

void random_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::RandomK& codec, const Compression& compression,
                      Scratch& scratch) {
  if (in.count == 0) return;
  codec::Report& report = compression.feedback.report;
  Stopwatch clock;
  const Buffer values = borrow(compression.sums, codec.entries(in.count), DType::f32);
  const codec::Draw draw{codec.seed(), compression.step};
  if (compression.residual.data) add_residual(compression.residual, in, compression.residual);
  codec::take_random(draw, values, in, compression.residual);
  report.encode += clock.lap(trace::Phase::encode);
  if (compression.algo == Algo::direct)
    sum_on_peers(net, values, compression.divisor, scratch);
  else
    sum_entries(net, values, compression, compression.divisor, scratch);
  report.wire += clock.lap();
  codec::put_random(draw, out, values);
  report.decode += clock.lap(trace::Phase::decode);
  report.sent = report.kept = values.count;
}

}  // namespace pycoll::algo

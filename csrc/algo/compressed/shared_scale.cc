// SharedScale: an allreduce (max) of one f32 a block, then one (sum) of 1 or 2 bytes an element. Integer sums are
// exact: the same bits under every algorithm, topology and order of arrival.
#include "algo/compressed/compressed.h"
#include "algo/compressed/stopwatch.h"
#include "core/dry_run.h"

namespace pycoll::algo {

void shared_scale_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::SharedScale& codec,
                            const Compression& compression, Scratch& scratch) {
  const int largest = codec.largest(net.size());
  PYCOLL_CHECK(largest > 0, "allreduce: ", net.size(), " ranks cannot add up in ", codec.bits(),
               " bits; give SharedScale 16");
  if (in.count == 0) return;
  codec::Report& report = compression.feedback.report;
  Stopwatch clock;
  const size_t blocks = (in.count + codec.block() - 1) / codec.block();
  const DType integer = codec.bits() == 8 ? DType::i8 : DType::i16;
  const Bytes memory = compression.sums.get(blocks * sizeof(float) + in.count * size_of(integer));
  const Buffer scales{memory.data(), blocks, DType::f32, in.device};
  const Buffer codes{memory.data() + scales.bytes(), in.count, integer, in.device};

  // The quantization error ends in the residual. Without one it ends in `out`, where the result overwrites it.
  const Buffer work = compression.residual.data ? compression.residual : out;
  // On the host, add_bounded() also avoids writing to blocks of zeros.
  const bool by_block =
      is_bounded(compression) || (compression.residual.data && in.device.is_host() && !DryRun::is_running());
  by_block ? codec::add_bounded(work, in, compression.feedback.rule) : add_residual(work, in, compression.residual);
  codec::absmax_into(scales, work, codec.block());
  report.encode += clock.lap(trace::Phase::encode);
  dense_allreduce(net, compression.asked, scales, scales, {ReduceOp::max}, scratch);
  report.wire += clock.lap();
  kernels::divide(scales, largest);
  codec::snap(codes, work, scales, codec.block(), largest);
  report.encode += clock.lap(trace::Phase::encode);
  sum_entries(net, codes, compression, 1, scratch);
  report.wire += clock.lap();
  codec::unsnap_into(out, codes, scales, codec.block(), compression.divisor);
  report.decode += clock.lap(trace::Phase::decode);
  report.sent = report.kept = in.count;
}

}  // namespace pycoll::algo

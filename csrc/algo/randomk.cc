// RandomK: an allreduce (sum) of k float32, the same elements of every rank's array.
#include "algo/compressed.h"
#include "algo/local.h"
#include "algo/stopwatch.h"

namespace pycoll::algo {

void random_allreduce(Net& net, ConstBuffer in, Buffer out, const codec::RandomK& codec, const Compression& how,
                      Scratch& scratch) {
  if (in.count == 0) return;
  codec::Report& report = how.feedback.report;
  Stopwatch clock;
  const Buffer values = borrow(how.sums, codec.entries(in.count), DType::f32);
  const codec::Draw draw{codec.seed(), how.step};
  if (how.residual.data) add_residual(how.residual, in, how.residual);
  codec::take_random(draw, values, in, how.residual);
  report.encode += clock.lap(trace::Phase::encode);
  dense_allreduce(net, how.algo, values, values, {ReduceOp::sum, how.divisor}, scratch);
  report.wire += clock.lap();
  codec::put_random(draw, out, values);
  report.decode += clock.lap(trace::Phase::decode);
  report.sent = report.kept = values.count;
}

}  // namespace pycoll::algo

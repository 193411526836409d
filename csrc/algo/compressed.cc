#include "algo/compressed.h"

#include "algo/local.h"

namespace pycoll::algo {

void add_residual(Buffer sum, ConstBuffer in, Buffer residual) {
  if (!residual.data)
    copy_into(sum, in);
  else
    kernels::reduce_into(sum, in, residual, ReduceOp::sum);
}

void compressed_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch) {
  if (in.device.is_host() && suits_one_shot(how.codec, in.count, net.size(), net.round_trip()))
    return one_shot_allreduce(net, in, out, how, scratch);
  how.feedback.report = {};
  if (const auto* tiles = codec::as_tile_top_k(how.codec)) return tiles_allreduce(net, in, out, *tiles, how, scratch);
  if (const auto* topk = dynamic_cast<const codec::TopK*>(&how.codec))
    return (relays(net, how) ? circulant_sparse_allreduce : sparse_allreduce)(net, in, out, *topk, how, scratch);
  if (const auto* randomk = dynamic_cast<const codec::RandomK*>(&how.codec))
    return random_allreduce(net, in, out, *randomk, how, scratch);
  if (const auto* shared = dynamic_cast<const codec::SharedScale*>(&how.codec))
    return shared_scale_allreduce(net, in, out, *shared, how, scratch);
  two_shot_allreduce(net, in, out, how, scratch);
}

}  // namespace pycoll::algo

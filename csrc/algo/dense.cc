#include "algo/collectives.h"
#include "algo/local.h"
#include "algo/select.h"

namespace pycoll::algo {
void dense_allreduce(Net& net, Algo algo, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  switch (algo == Algo::automatic ? suited(in.bytes(), net.size()) : algo) {
    case Algo::ring: return ring_allreduce(net, in, out, reduction, scratch);
    case Algo::tree: return tree_allreduce(net, in, out, reduction, scratch);
    case Algo::doubling: return doubling_allreduce(net, in, out, reduction, scratch);
    case Algo::halving: return halving_allreduce(net, in, out, reduction, scratch);
    case Algo::pairwise: return pairwise_allreduce(net, in, out, reduction, scratch);
    default: return circulant_allreduce(net, in, out, reduction, scratch);
  }
}

void halves_allreduce(Net& net, Algo algo, ConstBuffer in, Buffer out, Reduction reduction, Scratch& wide,
                      Scratch& scratch) {
  if (in.count == 0) return;
  const Layout layout = layout_of(Partition{in.count, size_t(net.size())});
  const Range own = layout[size_t(net.rank())];
  const Buffer sums = borrow(wide, in.count, DType::f32);
  kernels::widen_into(reinterpret_cast<float*>(sums.data), in);
  const auto reduce_scatter = algo == Algo::ring ? ring_reduce_scatter : circulant_reduce_scatter;
  reduce_scatter(net, sums, sums[own], layout, reduction, scratch);
  if (own.count) kernels::narrow_into(out[own], reinterpret_cast<const float*>(sums[own].data));
  algo == Algo::ring ? ring_allgather(net, out, layout) : circulant_allgather(net, out, layout, scratch);
}

}  // namespace pycoll::algo

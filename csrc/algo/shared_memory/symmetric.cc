// Direct collectives over symmetric buffers: peers' arrays are read, and written, in place, without a bounce buffer.
// The ranks have synchronized on entry, so the inputs are ready. A final barrier keeps each rank from changing its
// memory until all have read it.
// Cost for S bytes, chunk c on rank r being Partition(S, P)[r]: 1 barrier; allreduce reads c(P-1) bytes of peers'
// memory and writes as many into it; reduce_scatter reads c(P-1); allgather and broadcast what they end with, less
// their own. Sums run in rank order and are rounded once.
#include "algo/collectives.h"
#include "algo/local.h"
#include "kernels/reduce.h"

namespace pycoll::algo {
namespace {

// This much of a sum stays in the first-level cache while it is copied to P arrays.
constexpr size_t kCachedBytes = 8 << 10;

// Sums the elements `range` of all ranks' arrays into `out`.
void reduce_peers(Net& net, const Places& places, Buffer out, Range range, Reduction reduction) {
  std::vector<const std::byte*> inputs;
  for (int peer = 0; peer < net.size(); ++peer) {
    if (peer != net.rank()) net.shared()->note_access(peer, out.bytes());
    inputs.push_back(places.in[size_t(peer)] + range.begin * size_of(out.dtype));
  }
  reduce_inputs(out, inputs, reduction);
}

// Sums the elements `range` of two ranks' inputs, and writes the result to both ranks.
void reduce_pair(Net& net, const Places& places, ConstBuffer in, Range range, Reduction reduction) {
  const size_t at = range.begin * size_of(in.dtype), rank = size_t(net.rank()), peer = 1 - rank;
  const Buffer sum{places.out[rank] + at, range.count, in.dtype, in.device};
  for (int direction = 0; direction < 2; ++direction) net.shared()->note_access(int(peer), sum.bytes());
  kernels::reduce_pair(sum, places.out[peer] + at, places.in[0] + at, places.in[1] + at, reduction.op,
                       reduction.divisor);
}

// Copies `peer`'s array, from element `first` on, to `out`.
void copy_from(Net& net, const Places& places, Buffer out, int peer, size_t first, Stores stores) {
  if (!out.count) return;
  if (peer != net.rank()) net.shared()->note_access(peer, out.bytes());
  const std::byte* const from = places.in[size_t(peer)] + first * size_of(out.dtype);
  if (places.by_kernel && peer != net.rank())
    return net.shared()->read(peer, out.span(), reinterpret_cast<uint64_t>(from));
  copy_into(out, {from, out.count, out.dtype, out.device}, stores);
}

// Copies chunk r of `out` from rank r's array, beginning at its element `first`. Ranks start with different peers, so
// that they do not all read from one at once.
void collect(Net& net, const Places& places, Buffer out, const Layout& layout, size_t first) {
  for (int hop = 0; hop < net.size(); ++hop) {
    const int peer = (net.rank() + hop) % net.size();
    copy_from(net, places, out[layout[size_t(peer)]], peer, first, result_stores(net, out.bytes()));
  }
}

}  // namespace

void symmetric_allreduce(Net& net, const Places& places, ConstBuffer in, Reduction reduction) {
  // Chunk r is read by rank r alone and written by rank r alone, in every rank's array.
  const int reducers = net.shared()->reducers(in.bytes(), net.size());
  const Range mine = net.rank() < reducers ? Partition{in.count, size_t(reducers)}[size_t(net.rank())] : Range{0, 0};
  if (net.size() == 2) {
    reduce_pair(net, places, in, mine, reduction);
    return net.shared()->barrier(net.deadline());
  }
  const size_t element = size_of(in.dtype), segment = kCachedBytes / element;
  for (size_t s = 0; s * segment < mine.count; ++s) {
    const Range range = segment_of(mine, s, segment);
    const Buffer sum{places.out[size_t(net.rank())] + range.begin * element, range.count, in.dtype, in.device};
    reduce_peers(net, places, sum, range, reduction);
    for (int hop = 1; hop < net.size(); ++hop) {
      const int peer = (net.rank() + hop) % net.size();
      net.shared()->note_access(peer, sum.bytes());
      copy_into({places.out[size_t(peer)] + range.begin * element, sum.count, sum.dtype, sum.device}, sum);
    }
  }
  net.shared()->barrier(net.deadline());
}

void symmetric_reduce_scatter(Net& net, const Places& places, Buffer out, const Layout& layout, Reduction reduction) {
  const Range mine = layout[size_t(net.rank())];
  reduce_peers(net, places, out, mine, reduction);
  net.shared()->barrier(net.deadline());
}

void symmetric_reduce(Net& net, const Places& places, Buffer out, int root, Reduction reduction) {
  if (net.rank() == root) reduce_peers(net, places, out, {0, out.count}, reduction);
  net.shared()->barrier(net.deadline());
}

void symmetric_allgather(Net& net, const Places& places, Buffer out, const Layout& layout) {
  collect(net, places, out, layout, 0);
  net.shared()->barrier(net.deadline());
}

void symmetric_gather(Net& net, const Places& places, Buffer out, int root, const Layout& layout) {
  if (net.rank() == root) collect(net, places, out, layout, 0);
  net.shared()->barrier(net.deadline());
}

void symmetric_scatter(Net& net, const Places& places, Buffer out, int root, const Layout& layout) {
  copy_from(net, places, out, root, layout[size_t(net.rank())].begin, result_stores(net, out.bytes()));
  net.shared()->barrier(net.deadline());
}

void symmetric_alltoall(Net& net, const Places& places, Buffer out, const Layout& layout) {
  collect(net, places, out, layout, layout[size_t(net.rank())].begin);
  net.shared()->barrier(net.deadline());
}

void symmetric_broadcast(Net& net, const Places& places, Buffer x, int root) {
  if (net.rank() != root) copy_from(net, places, x, root, 0, result_stores(net, x.bytes()));
  net.shared()->barrier(net.deadline());
}

}  // namespace pycoll::algo

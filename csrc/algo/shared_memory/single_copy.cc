// Sums over private memory that ranks may read with the kernel's help: one copy instead of two, no bounce buffer. The
// ranks have synchronized on entry, so the inputs are ready. A final barrier keeps each rank from changing its memory
// until all have read it.
// Cost for S bytes, chunk c on rank r being Partition(S, P)[r]: allreduce 2 barriers, c(P-1) + S - c bytes read;
// reduce_scatter 1 barrier, c(P-1). Sums run in rank order and are rounded once.
#include <algorithm>

#include "algo/collectives.h"
#include "algo/local.h"

namespace pycoll::algo {
namespace {

// The bytes read from each peer at a time. All of them stay in the second-level cache.
constexpr size_t kSegmentBytes = 256 << 10;
constexpr size_t kLandingBytes =
    16 * kSegmentBytes;  // the limit for all peers together; many ranks get shorter segments

void read(Net& net, int peer, Bytes to, const std::byte* from) {
  if (to.empty()) return;
  net.shared()->note_access(peer, to.size());
  net.shared()->read(peer, to, reinterpret_cast<uint64_t>(from));
}

// Sums the elements `range` of all ranks' inputs into `out`.
void reduce_range(Net& net, const Places& places, ConstBuffer in, Buffer out, Range range, Reduction reduction,
                  Scratch& scratch) {
  const size_t bytes = std::clamp(kLandingBytes / size_t(net.size()) / 4096 * 4096, size_t(4096), kSegmentBytes);
  const size_t element = size_of(in.dtype), segment = bytes / element;
  const Bytes landing = scratch.get(bytes * size_t(net.size()));
  std::vector<const std::byte*> inputs(size_t(net.size()));
  for (size_t s = 0; s * segment < range.count; ++s) {
    const Range now = segment_of(range, s, segment);
    for (int peer = 0; peer < net.size(); ++peer) {
      if (peer == net.rank()) {
        inputs[size_t(peer)] = in.at(now.begin);
        continue;
      }
      const Bytes to = landing.subspan(size_t(peer) * bytes, now.count * element);
      read(net, peer, to, places.in[size_t(peer)] + now.begin * element);
      inputs[size_t(peer)] = to.data();
    }
    reduce_inputs(out[{now.begin - range.begin, now.count}], inputs, reduction);
  }
}

}  // namespace

void single_copy_allreduce(Net& net, const Places& places, ConstBuffer in, Buffer out, Reduction reduction,
                           Scratch& scratch) {
  const Partition chunks{in.count, size_t(net.size())};
  const auto chunk = [&](int rank) { return chunks[size_t(rank)]; };
  reduce_range(net, places, in, out[chunk(net.rank())], chunk(net.rank()), reduction, scratch);
  net.shared()->barrier(net.deadline());
  for (int hop = 1; hop < net.size(); ++hop) {
    const int peer = (net.rank() + hop) % net.size();
    read(net, peer, out[chunk(peer)].span(), places.out[size_t(peer)] + chunk(peer).begin * size_of(out.dtype));
  }
  net.shared()->barrier(net.deadline());
}

void single_copy_reduce_scatter(Net& net, const Places& places, ConstBuffer in, Buffer out, const Layout& layout,
                                Reduction reduction, Scratch& scratch) {
  reduce_range(net, places, in, out, layout[size_t(net.rank())], reduction, scratch);
  net.shared()->barrier(net.deadline());
}

}  // namespace pycoll::algo

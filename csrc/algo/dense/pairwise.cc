// Pairwise: every chunk goes straight from its source to its destination, once. Owners sum in rank order and round
// once. Each rank starts with the next one, so that they do not all send to one rank at once, and keeps at most 16
// messages each way in flight, or what the transport's depth asks for. On a near network, long sums keep fewer: see
// depth_for_sums().
// Cost of P ranks, S bytes, chunk c_i of rank i, W = min(16, P-1), k and m segments of the largest chunk:
//   reduce_scatter    ceil(k(P-1)/W) rounds          S - c_r bytes sent by rank r
//   allgather         ceil(m(P-1)/W) rounds          (P-1) c_r
//   allreduce         at most 2k(P-1) rounds         S + (P-2) c_r
//   alltoall          ceil((P-1)/W) rounds           all that is for others
//   gather, scatter   ceil((P-1)/W) rounds at most   gather: c_r, but for the root; scatter: S - c_r by the root
//   k = ceil(largest chunk / s), s = 2 MiB / (P-1) but in [4 KiB, 256 KiB]; m = ceil(largest chunk / 256 KiB). Uneven
//   or empty chunks: these rounds at most. A transport may ask for segments above 256 KiB.
#include <algorithm>

#include "algo/collectives.h"
#include "algo/cost.h"
#include "algo/local.h"
#include "algo/window.h"
#include "pattern/rotation.h"

namespace pycoll::algo {
namespace {

// Bytes for two segments from each of many peers. With few peers, more segments fit.
constexpr size_t kScratch = 4 << 20;
constexpr size_t kSegmentLeast = 4 << 10, kSegmentMost = 256 << 10;

// A transport whose messages are expensive asks for longer segments. Fewer of them are then in flight.
size_t longest_segment(const Net& net) {
  return std::max(kSegmentMost, net.of_host().pipeline().bytes);
}

size_t segment_bytes(const Net& net) {
  return std::clamp(kScratch / 2 / size_t(net.size() - 1), kSegmentLeast, longest_segment(net));
}

size_t window_of(const Net& net) {
  return std::min(kPeersAtOnce, size_t(net.size() - 1));
}

// Returns how many exchanges of long messages may be in flight.
size_t depth_of(const Net& net) {
  return std::max({window_of(net), kPeersAtOnce * kSegmentMost / longest_segment(net), net.pipeline().depth});
}

// Sends a segment of this rank's chunk to all others, and receives theirs.
void allgather_segment(Net& net, Window& window, Buffer x, const Layout& layout, size_t segment, size_t count) {
  const pattern::Rotation rotation{net.rank(), net.size()};
  const auto part = [&](int owner) { return x[segment_of(layout[size_t(owner)], segment, count)]; };
  for (int distance = 1; distance < net.size(); ++distance) {
    window.make_room();
    const int from = rotation.from(distance);
    window.exchange(rotation.to(distance), part(net.rank()), from, part(from).span());
  }
}

// How chunks are cut for a reduce-scatter: `segments` of `count` elements, or what is left of a chunk.
struct SegmentCut {
  size_t segments, count;
};
SegmentCut segment_cut_of(const Net& net, const Layout& layout, DType dtype) {
  const size_t largest = largest_of(layout), most = segment_bytes(net) / size_of(dtype);
  const size_t segments = (largest + most - 1) / most;
  return {segments, segments ? (largest + segments - 1) / segments : 0};
}

// TCP limits what one connection queues, but several together overflow a near link's queue, and one that loses all of
// its packets stalls for 200 ms. So each half of an allreduce keeps half of a ring's bytes in flight.
size_t depth_for_sums(const Net& net, const Layout& layout, ConstBuffer in) {
  if (net.size() <= 2 || net.shared() || net.round_trip() >= kHighRoundTrip || !in.device.is_host())
    return depth_of(net);
  const size_t segment = std::max<size_t>(segment_cut_of(net, layout, in.dtype).count * size_of(in.dtype), 1);
  return std::clamp<size_t>(net.pipeline().bytes * net.pipeline().depth / 2 / segment, 2, depth_of(net));
}

// Runs the reduce-scatter. summed(segment, count) is called on all ranks for every segment of `count` elements, in
// order, once this rank has the sum of its own.
template <class Summed>
void reduce_segments(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction, Scratch& scratch,
                     Summed&& summed) {
  const int rank = net.rank(), size = net.size();
  const pattern::Rotation rotation{rank, size};
  const Range own = layout[size_t(rank)];
  if (size == 1) return alone(in, out, reduction);
  const size_t peers = size_t(size - 1);
  const auto [segments, count] = segment_cut_of(net, layout, in.dtype);
  if (segments == 0) return;
  // A segment's slots are reused once the window has passed it. `slots` segments are in flight or being summed.
  const size_t depth = depth_for_sums(net, layout, in), slots = std::min(segments, 1 + (depth - 1 + peers - 1) / peers);
  const Buffer landed = borrow(scratch, slots * peers * count, in.dtype);
  const auto slot = [&](size_t segment, size_t peer) {
    return landed[{(segment % slots * peers + peer) * count, segment_of(own, segment, count).count}];
  };

  const auto sum = [&](size_t segment) {
    const Range range = segment_of(own, segment, count);
    if (range.count > 0) {
      std::vector<const std::byte*> sources(static_cast<size_t>(size));
      sources[size_t(rank)] = in[range].data;
      for (size_t peer = 0; peer < peers; ++peer)
        sources[size_t(rotation.from(1 + int(peer)))] = slot(segment, peer).data;
      reduce_inputs(out[{range.begin - own.begin, range.count}], sources, reduction);
    }
    summed(segment, count);
  };

  // Exchange i belongs to segment i / peers. It sends to rank + 1 + i % peers, and receives from the rank as far below.
  // Before it starts, the segments whose exchanges have finished are summed, while others travel.
  Window window(net, depth);
  size_t done = 0;
  for (size_t i = 0; i < segments * peers; ++i) {
    for (const size_t whole = window.make_room() / peers; done < whole; ++done) sum(done);
    const size_t segment = i / peers, peer = i % peers;
    const int to = rotation.to(1 + int(peer)), from = rotation.from(1 + int(peer));
    window.exchange(to, in[segment_of(layout[size_t(to)], segment, count)], from, slot(segment, peer).span());
  }
  for (; done < segments; ++done) {
    while (window.finished() < (done + 1) * peers) window.finish();
    sum(done);
  }
}

}  // namespace

void pairwise_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, Reduction reduction,
                             Scratch& scratch) {
  reduce_segments(net, in, out, layout, reduction, scratch, [](size_t, size_t) {});
}

void pairwise_allgather(Net& net, Buffer x, const Layout& layout) {
  const size_t count = longest_segment(net) / size_of(x.dtype);
  Window window(net, depth_of(net));
  for (size_t segment = 0; segment * count < largest_of(layout); ++segment)
    allgather_segment(net, window, x, layout, segment, count);
  window.finish_all();
}

// A segment is sent to all ranks as soon as it is summed, while later ones travel to their owners. So the links are
// never idle between the reduce-scatter and the allgather.
void pairwise_allreduce(Net& net, ConstBuffer in, Buffer out, Reduction reduction, Scratch& scratch) {
  const Layout layout = layout_of(Partition{in.count, size_t(net.size())});
  Window window(net, depth_for_sums(net, layout, in));
  reduce_segments(net, in, out[layout[size_t(net.rank())]], layout, reduction, scratch,
                  [&](size_t segment, size_t count) { allgather_segment(net, window, out, layout, segment, count); });
  window.finish_all();
}

ConstBuffer first_segment_shown(const Net& net, ConstBuffer own) {
  return own[segment_of({0, own.count}, 0, longest_segment(net) / size_of(own.dtype))];
}

void plan_pairwise(const Net& net, ConstBuffer in, const Layout& layout, EarlySends& early_sends) {
  const pattern::Rotation rotation{net.rank(), net.size()};
  const size_t peers = size_t(net.size() - 1);
  const SegmentCut cut = segment_cut_of(net, layout, in.dtype);
  for (size_t i = 0, depth = depth_for_sums(net, layout, in); i < std::min(depth, cut.segments * peers); ++i) {
    const int to = rotation.to(1 + int(i % peers));
    early_sends.plan(to, in[segment_of(layout[size_t(to)], i / peers, cut.count)]);
  }
}

void pairwise_alltoall(Net& net, ConstBuffer in, const Layout& sent, Buffer out, const Layout& received) {
  const int rank = net.rank(), size = net.size();
  const pattern::Rotation rotation{rank, size};
  copy_into(out[received[size_t(rank)]], in[sent[size_t(rank)]], result_stores(net, out.bytes()));
  Window window(net, window_of(net));
  for (int distance = 1; distance < size; ++distance) {
    window.make_room();
    const int to = rotation.to(distance), from = rotation.from(distance);
    window.exchange(to, in[sent[size_t(to)]], from, out[received[size_t(from)]].span());
  }
  window.finish_all();
}

void pairwise_gather(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  const int size = net.size();
  Window window(net, std::max<size_t>(1, window_of(net)));
  if (net.rank() != root) {
    window.exchange(root, in, root, {});
  } else {
    copy_into(out[layout[size_t(root)]], in, result_stores(net, out.bytes()));
    for (int distance = 1; distance < size; ++distance) {
      window.make_room();
      const int from = pattern::Rotation{root, size}.to(distance);
      window.exchange(from, {}, from, out[layout[size_t(from)]].span());
    }
  }
  window.finish_all();
}

void pairwise_scatter(Net& net, ConstBuffer in, Buffer out, int root, const Layout& layout) {
  const int size = net.size();
  Window window(net, std::max<size_t>(1, window_of(net)));
  if (net.rank() != root) {
    window.exchange(root, {}, root, out.span());
  } else {
    for (int distance = 1; distance < size; ++distance) {
      window.make_room();
      const int to = pattern::Rotation{root, size}.to(distance);
      window.exchange(to, in[layout[size_t(to)]], to, {});
    }
    // This comes last, so that the others receive meanwhile.
    copy_into(out, in[layout[size_t(root)]], result_stores(net, out.bytes()));
  }
  window.finish_all();
}

}  // namespace pycoll::algo

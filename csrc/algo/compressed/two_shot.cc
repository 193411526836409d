// Two-shot allreduce: every rank encodes each chunk and sends it to its owner, who decodes and adds in rank order in
// f32, encodes the sum once, and sends that to all. However many ranks there are, a number is encoded twice, and not
// P - 1 times as in a ring.
//
// Cost of P ranks, S bytes encoded (a header of 32 bytes for each 64 Ki elements), chunk c_i of rank i, W = min(16,
// P-1), k segments of the largest chunk: 2 ceil(k(P-1)/W) rounds, S + (P-2) c_r bytes sent by rank r.
// An owner's own contribution is added as it is, unencoded. The owner decodes its own payload, so all end alike.
//
// The first shot alone is a reduce-scatter, of S - c_r bytes sent; the second an allgather, of (P-1) c_r. Each takes
// half of the rounds. Many ranks take those of circulant_shots.cc.
#include "algo/compressed/circulant_shots.h"
#include "algo/compressed/compressed.h"
#include "algo/compressed/stopwatch.h"
#include "algo/local.h"
#include "algo/window.h"
#include "codec/floats.h"
#include "pattern/rotation.h"

namespace pycoll::algo {
namespace {

// Elements encoded at once. On the host 256 KiB stay in the second-level cache. A device is far faster than a network,
// and takes the chunks of all peers whole, in one kernel.
constexpr size_t kHostSegment = 64 << 10, kDeviceSegment = 1 << 30;
constexpr size_t kWindow = 16;
// Elements of a chunk of many ranks, at least: each has a header, and its own scales.
constexpr size_t kLeastChunk = 1024;

size_t segment_for(const codec::Codec& codec, const Layout& layout, Device device) {
  if (codec.properties().selects_globally) return std::max<size_t>(largest_of(layout), 1);
  return device.is_host() ? kHostSegment : kDeviceSegment;
}

// One operation: its chunks, its memory, and the clock that its report is made with.
class TwoShot {
 public:
  TwoShot(Net& net, const Layout& layout, const Compression& how, Scratch& scratch, Device device)
      : net_(net), how_(how), segment_(segment_for(how.codec, layout, device)), layout_(layout) {
    const size_t peers = size_t(net.size() - 1), largest = largest_of(layout_);
    segments_ = (largest + segment_ - 1) / segment_;
    most_ = (how.payloads.bytes(how.codec, std::min(largest, segment_)) + 63) / 64 * 64;
    batch_ = device.is_host() ? 1 : std::max<size_t>(peers, 1);
    window_ = device.is_host() ? std::min(kWindow, std::max<size_t>(peers, 1) * segments_) : batch_;
    // A segment's landing places are used again once the window is past it.
    landings_ = peers == 0 ? 0 : std::min(segments_, 1 + (window_ - 1 + peers - 1) / peers);
    const Bytes memory = scratch.get((window_ + landings_ * peers) * most_);
    outgoing_ = memory.first(window_ * most_);
    landed_ = memory.subspan(outgoing_.size());
  }

  // sums = this rank's chunk of `in`, reduced. The residual is as long as `in`.
  void reduce_scatter(ConstBuffer in, Buffer sums) {
    const size_t peers = size_t(net_.size() - 1);
    Window window(net_, window_);
    size_t summed = 0;
    const auto sum = [&](size_t until) {
      report().wire += clock_.lap();
      for (; summed < until; ++summed) add(summed, in, sums);
      report().decode += clock_.lap(trace::Phase::decode);
    };
    for (size_t i = 0; i < segments_ * peers; ++i) {
      if (batch_ > 1 && i % batch_ == 0) window.finish_all();
      sum(window.make_room() / peers);
      if (i % batch_ == 0) encode_for_peers(i, in);
      const auto [to, from] = partners(i % peers);
      window.exchange(to, parts_[i % batch_].payload, from, landing(i / peers, from, rank()));
    }
    window.finish_all();
    sum(segments_);
  }

  // out = every rank's `own` chunk. The residual is as long as that. Returns the elements that this rank's payloads
  // carried. Payloads land where those of the first shot did.
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual) {
    const size_t peers = size_t(net_.size() - 1);
    Window window(net_, window_);
    size_t decoded = 0, sent = 0;
    const auto decode_until = [&](size_t segment) {
      report().wire += clock_.lap();
      for (; decoded < segment; ++decoded) {
        parts_.clear();
        for (int owner = 0; owner < net_.size(); ++owner)
          if (owner != rank()) parts_.push_back({range(owner, decoded), landing(decoded, owner, owner), owner});
        decode(out, parts_);
      }
      report().decode += clock_.lap(trace::Phase::decode);
    };
    const auto show = [&](size_t segment) {
      const codec::Part part{range(rank(), segment), encode_own(segment, own, residual), rank()};
      sent += decode(out, {&part, 1});
      report().decode += clock_.lap(trace::Phase::decode);
      return part.payload;
    };
    for (size_t segment = 0; peers == 0 && segment < segments_; ++segment) show(segment);
    ConstBytes mine;
    for (size_t i = 0; i < segments_ * peers; ++i) {
      decode_until(window.make_room() / peers);
      const size_t segment = i / peers;
      if (i % peers == 0) mine = show(segment);
      const auto [to, from] = partners(i % peers);
      window.exchange(to, mine, from, landing(segment, from, from));
    }
    window.finish_all();
    decode_until(segments_);
    return sent;
  }

  static Buffer part_of(Buffer residual, Range range) { return residual.data ? residual[range] : Buffer{}; }

 private:
  codec::Report& report() { return how_.feedback.report; }
  int rank() const { return net_.rank(); }
  Range range(int owner, size_t segment) const { return segment_of(layout_[size_t(owner)], segment, segment_); }
  // The same of this rank, counted from the begin of its chunk.
  Range in_own(size_t segment) const { return segment_of({0, layout_[size_t(rank())].count}, segment, segment_); }
  size_t wire_bytes(Range range) const { return how_.payloads.bytes(how_.codec, range.count); }
  // Who is sent to and received from in exchange i of a segment.
  std::pair<int, int> partners(size_t i) const { return {rotation_.to(1 + int(i)), rotation_.from(1 + int(i))}; }
  // Where a peer's payload of a segment of `owner`'s chunk lands.
  Bytes landing(size_t segment, int peer, int owner) {
    const size_t index = segment % landings_ * size_t(net_.size() - 1) + size_t(rotation_.distance(peer) - 1);
    return landed_.subspan(index * most_, wire_bytes(range(owner, segment)));
  }

  // Leaves the payloads of a batch of exchanges in parts_.
  void encode_for_peers(size_t first, ConstBuffer in) {
    const size_t peers = size_t(net_.size() - 1);
    clock_.lap();
    parts_.clear();
    for (size_t i = first; i < first + batch_; ++i) {
      const Range theirs = range(partners(i % peers).first, i / peers);
      parts_.push_back({theirs, outgoing_.subspan(i % window_ * most_, wire_bytes(theirs))});
    }
    how_.payloads.encode(how_.codec, in, how_.residual, moment_of(how_, uint32_t(rank())), parts_);
    report().sent += carried(how_, parts_);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  // A segment of this rank's own chunk, whose input nobody needs any more.
  void add(size_t segment, ConstBuffer in, Buffer sums) {
    const Range own = range(rank(), segment);
    if (own.count == 0) return;
    std::vector<ConstBytes> payloads;
    for (int peer = 0; peer < net_.size(); ++peer)
      payloads.push_back(peer == rank() ? Bytes() : landing(segment, peer, rank()));
    how_.payloads.sum(how_.codec,
                      {sums[in_own(segment)], how_.divisor, in[own], codec::floats(residual_to_add(how_, own))},
                      payloads);
  }

  // What encoding loses of a chunk is one rank's to keep, its owner's: of an average in units of a contribution.
  Bytes encode_own(size_t segment, ConstBuffer own, Buffer residual) {
    clock_.lap();
    const Range mine = in_own(segment);
    const codec::Part part{mine, outgoing_.subspan(segment % std::max<size_t>(landings_, 1) * most_, wire_bytes(mine))};
    // The stream of a chunk is one that no rank has.
    const codec::Moment moment = moment_of(how_, ~0u, layout_[size_t(rank())].begin);
    how_.payloads.encode(how_.codec, own, residual, moment, {&part, 1}, how_.divisor);
    report().encode += clock_.lap(trace::Phase::encode);
    return part.payload;
  }

  // Returns the elements that the payloads carried.
  size_t decode(Buffer out, std::span<const codec::Part> parts) {
    how_.payloads.decode(how_.codec, out, parts);
    const size_t elements = carried(how_, parts);
    report().kept += elements;
    return elements;
  }

  Net& net_;
  const pattern::Rotation rotation_{net_.rank(), net_.size()};
  const Compression& how_;
  const size_t segment_;
  const Layout layout_;
  size_t segments_, most_, window_, landings_;
  size_t batch_;  // exchanges whose payloads are encoded together
  Bytes outgoing_, landed_;
  std::vector<codec::Part> parts_;
  Stopwatch clock_;
};

// Runs body(shots), with the shots that suit the number of ranks.
template <class Body>
void with_shots(Net& net, const Layout& layout, const Compression& how, Scratch& scratch, Body&& body) {
  if (relays(how)) return body(CirculantShots(net, layout, how, scratch));
  body(TwoShot(net, layout, how, scratch, scratch.device()));
}

}  // namespace

void two_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& how, Scratch& scratch) {
  if (in.count == 0) return;
  const size_t ranks = size_t(net.size());
  const Layout layout =
      relays(how) ? spread_layout(in.count, kLeastChunk, ranks) : layout_of(Partition{in.count, ranks});
  const Range own = layout[size_t(net.rank())];
  with_shots(net, layout, how, scratch, [&](auto&& shots) {
    shots.reduce_scatter(in, out[own]);
    shots.allgather(out[own], out, TwoShot::part_of(how.residual, own));
  });
}

void compressed_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                               Scratch& scratch) {
  how.feedback.report = {};
  if (largest_of(layout) == 0) return;
  with_shots(net, layout, how, scratch, [&](auto&& shots) { shots.reduce_scatter(in, out); });
  how.feedback.report.kept = out.count;
}

void compressed_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& how,
                          Scratch& scratch) {
  codec::Report& report = how.feedback.report = {};
  if (largest_of(layout) == 0) return;
  with_shots(net, layout, how, scratch, [&](auto&& shots) { report.sent = shots.allgather(in, out, how.residual); });
}

}  // namespace pycoll::algo

// Two-shot allreduce: every rank encodes each chunk and sends it to its owner, which decodes and adds in rank order in
// f32, encodes the sum once, and sends that to all. However many ranks there are, a number is encoded twice, and not
// P - 1 times as in a ring.
//
// Cost of P ranks, S bytes encoded (a header of 32 bytes for each 64 Ki elements), chunk c_i of rank i, W = min(16,
// P-1), k segments of the largest chunk: at most 2 ceil(k(P-1)/W) rounds, S + (P-2) c_r bytes sent by rank r.
// An owner's own contribution is added as it is, unencoded. The owner keeps what its payload says, so all end alike.
// A slow host (lone_hosts.h) has no chunk, and so sends S.
//
// The first shot alone is a reduce-scatter, of S - c_r bytes sent; the second an allgather, of (P-1) c_r. Each takes
// half of the rounds. Many ranks take those of relayed_shots.cc.
#include <bit>

#include "algo/compressed/compressed.h"
#include "algo/compressed/relayed_shots.h"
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
// The second shot is at least this many segments behind the first, so that several threads can sum at once.
constexpr size_t kLeastLag = 4;
// Elements of a chunk of many ranks, at least: each has a header, and its own scales.
constexpr size_t kLeastChunk = 1024;

size_t segment_for(const codec::Codec& codec, const Layout& layout, Device device) {
  if (codec.properties().selects_globally) return std::max<size_t>(largest_of(layout), 1);
  return device.is_host() ? kHostSegment : kDeviceSegment;
}

// A slow host only sends in the first shot, and only receives in the second. To use both directions of its link at
// once, an allreduce then has this many segments, unless their payloads or elements would be too few. They remain
// multiples of every codec's block.
constexpr size_t kLeastSegments = 16, kLeastSegment = 4096;
// To fill a long link, the second shot lags the first by up to this many segments and bytes.
constexpr size_t kMostLag = 64;
constexpr double kMostBytesInLag = 4 << 20;

size_t shortened(size_t segment, const codec::Codec& codec, const Layout& layout) {
  segment = std::min(segment, std::max(std::bit_floor(largest_of(layout) / kLeastSegments), kLeastSegment));
  while (segment < kHostSegment && codec.most_bytes(segment) < LinkSpeed::kMinSegment) segment *= 2;
  return segment;
}

// Returns the lag, in segments, that fills the link. `bytes` is what a slow host sends of one segment.
size_t lag_to_fill(LinkSpeed link, size_t bytes) {
  const double in_flight = link.is_lower_bound && link.round_trip > 0 ? kMostBytesInLag : link.rate * link.round_trip;
  return std::min(size_t(std::min(in_flight, kMostBytesInLag)) / bytes, kMostLag);
}

// Returns how many exchanges of `bytes` may be in flight. Connections to several peers together can overflow a slow
// link's queue, so the limit is what the link carries in one and a half round trips plus a short queueing delay.
size_t window_for(const Net& net, size_t bytes) {
  constexpr double kRoundTrips = 1.5, kQueueSeconds = 2e-3;
  const LinkSpeed link = net.speed();
  if (net.size() <= 2 || (link.is_lower_bound && link.learned == 0)) return kWindow;
  const double carried = link.best_rate() * (kRoundTrips * link.round_trip + kQueueSeconds);
  return std::min(1 + size_t(carried) / std::max<size_t>(bytes, 1), kWindow);
}

// A two-shot allreduce, or one of its shots. Its segments pass through a pipeline, so the memory that it takes does not
// grow with the array.
// All ranks post the same exchanges in the same order. Ranks with several threads only encode further ahead of those,
// and decode further behind.
class TwoShot {
 public:
  TwoShot(Net& net, const Layout& layout, const Compression& compression, Scratch& scratch)
      : net_(net), compression_(compression), layout_(layout), scratch_(scratch) {}

  // Reduces this rank's chunk of `in` into `sums`. The residual is as long as `in`.
  void reduce_scatter(ConstBuffer in, Buffer sums) {
    in_ = in, own_ = sums;
    run(Kind::reduce_scatter);
  }
  // Gathers every rank's `own` chunk into `out`. The residual is as long as `own`. Returns the number of elements that
  // this rank's payloads carried.
  size_t allgather(ConstBuffer own, Buffer out, Buffer residual) {
    in_ = own, out_ = out, own_ = out[chunk()], own_residual_ = residual;
    run(Kind::allgather);
    return own_elements_;
  }
  void allreduce(ConstBuffer in, Buffer out) {
    in_ = in, out_ = out, own_ = out[chunk()], own_residual_ = residual_in(compression_.residual, chunk());
    run(Kind::allreduce);
  }

 private:
  void run(Kind kind) {
    kind_ = kind;
    const size_t lag = kind == Kind::allreduce ? lag_ : 0;
    slots_ = std::min(segments_, lag + in_flight_ + 2 * batch_ - 1);
    memory_ = scratch_.get(slots_ * (width_ + peers_) * most_);
    for (size_t step = 0; step < segments_ + lag; ++step) {
      if (kind != Kind::reduce_scatter && step >= lag) send_result(step - lag);
      if (kind != Kind::allgather && step < segments_) send_terms(step);
    }
    complete_until(segments_);
  }

  // Posts the first shot of a segment.
  void send_terms(size_t segment) {
    for (size_t i = 0; i < peers_; ++i) {
      make_room();
      if (segment * peers_ + i == encoded_terms_) encode_terms();
      exchange(i, outgoing(segment, i, to(i)), landing(segment, from(i), rank()));
    }
    terms_end_.push_back(window_.begun());
  }

  // Posts the second shot of a segment, whose payloads reuse the memory of the first.
  void send_result(size_t segment) {
    if (segment == encoded_results_) encode_results();
    for (size_t i = 0; i < peers_; ++i) {
      make_room();
      exchange(i, outgoing(segment, 0, rank()), landing(segment, from(i), from(i)));
    }
    results_end_.push_back(window_.begun());
  }

  void encode_terms() {
    const size_t end = std::min(segments_ * peers_, encoded_terms_ + (on_host_ && batch_ == 1 ? 1 : batch_ * peers_));
    free_slot((end - 1) / peers_);
    report().wire += clock_.lap();
    parts_.clear();
    for (; encoded_terms_ < end; ++encoded_terms_) {
      const size_t segment = encoded_terms_ / peers_, i = encoded_terms_ % peers_;
      parts_.push_back(part_of(to(i), segment, outgoing(segment, i, to(i))));
    }
    compression_.payloads.encode(compression_.codec, in_, compression_.residual,
                                 moment_of(compression_, uint32_t(rank())), parts_);
    report().sent += carried(compression_, parts_);
    report().encode += clock_.lap(trace::Phase::encode);
  }

  void encode_results() {
    const size_t first = encoded_results_, end = encoded_results_ = std::min(segments_, first + batch_);
    kind_ == Kind::allreduce ? await(terms_end_[end - 1]) : free_slot(end - 1);
    report().wire += clock_.lap();
    compression_.payloads.for_each(end - first,
                                   [&](codec::Payloads& payloads, size_t i) { encode_result(payloads, first + i); });
    for (size_t segment = first; segment < end; ++segment) {
      const size_t elements =
          compression_.payloads.carried(compression_.codec, outgoing(segment, 0, rank()), in_own(segment).count);
      own_elements_ += elements, report().kept += elements;
    }
  }

  // Encodes a segment's result. Only the chunk's owner keeps the error, scaled to one rank's contribution.
  void encode_result(codec::Payloads& payloads, size_t segment) {
    const Range mine = in_own(segment);
    if (mine.count == 0) return;
    const bool is_caller = &payloads == &compression_.payloads;
    const Buffer own = compression_.list ? place_in_list(compression_, range(rank(), segment)) : own_[mine];
    const ConstBuffer result = kind_ == Kind::allreduce ? sum(payloads, segment, payloads.wide(own)) : in_[mine];
    if (is_caller) report().decode += clock_.lap(trace::Phase::decode);
    // Results use a random stream that no rank has.
    const codec::EncodeContext moment = moment_of(compression_, ~0u, range(rank(), segment).begin);
    const codec::Part part{{0, mine.count}, outgoing(segment, 0, rank()), rank()};
    payloads.encode(compression_.codec, result, residual_in(own_residual_, mine), moment, {&part, 1},
                    compression_.divisor, own);
    if (is_caller) report().encode += clock_.lap(trace::Phase::encode);
  }

  // Sums a segment of this rank's chunk, whose input is no longer needed, and returns `sums`.
  ConstBuffer sum(codec::Payloads& payloads, size_t segment, Buffer sums) {
    const Range own = range(rank(), segment);
    if (own.count == 0) return sums;
    std::vector<ConstBytes> terms;
    for (int peer = 0; peer < net_.size(); ++peer)
      terms.push_back(peer == rank() ? Bytes() : landing(segment, peer, rank()));
    float* const residual = codec::floats(residual_to_add(compression_, own));
    payloads.sum(compression_.codec, {sums, compression_.divisor, segment_in(in_, compression_, own), residual}, terms);
    return sums;
  }

  // Waits for the last payloads of this many segments, and writes their results.
  void complete_until(size_t segments) {
    while (completed_ < segments) {
      const size_t first = completed_, end = completed_ = std::min(segments_, first + batch_);
      await(last_ends()[end - 1]);
      report().wire += clock_.lap();
      if (kind_ == Kind::reduce_scatter)
        compression_.payloads.for_each(end - first, [&](codec::Payloads& payloads, size_t i) {
          sum(payloads, first + i, own_[in_own(first + i)]);
        });
      else
        decode_results(first, end);
      report().decode += clock_.lap(trace::Phase::decode);
    }
  }

  void decode_results(size_t first, size_t end) {
    parts_.clear();
    for (size_t segment = first; segment < end; ++segment)
      for (int owner = 0; owner < net_.size(); ++owner)
        if (owner != rank()) parts_.push_back(part_of(owner, segment, landing(segment, owner, owner)));
    compression_.payloads.decode(compression_.codec, out_, parts_);
    report().kept += carried(compression_, parts_);
  }

  // Waits until the window has room for one more exchange, and completes the segments that have arrived.
  void make_room() {
    const size_t finished = window_.make_room(), end = completed_ + batch_;
    if (end <= last_ends().size() && last_ends()[end - 1] <= finished) complete_until(end);
  }
  void free_slot(size_t segment) {
    if (segment >= slots_) complete_until(segment - slots_ + 1);
  }
  void await(size_t exchanges) {
    while (window_.finished() < exchanges) window_.finish();
  }
  const std::vector<size_t>& last_ends() const { return kind_ == Kind::reduce_scatter ? terms_end_ : results_end_; }

  codec::Report& report() { return compression_.feedback.report; }
  int rank() const { return net_.rank(); }
  Range chunk() const { return layout_[size_t(rank())]; }
  Range range(int owner, size_t segment) const { return segment_of(layout_[size_t(owner)], segment, segment_); }
  // Returns the range of one of this rank's segments, relative to the start of its chunk.
  Range in_own(size_t segment) const { return segment_of({0, chunk().count}, segment, segment_); }
  codec::Part part_of(int owner, size_t segment, Bytes payload) const {
    return {range(owner, segment), payload, owner, place_in_list(compression_, range(owner, segment))};
  }
  // The partners in exchange i of a segment.
  int to(size_t i) const { return rotation_.to(1 + int(i)); }
  int from(size_t i) const { return rotation_.from(1 + int(i)); }
  void exchange(size_t i, ConstBytes out, Bytes in) { window_.exchange(to(i), out, from(i), in); }
  // Returns the memory for a payload of a segment of `owner`'s chunk. A slot has the outgoing payloads, and then one
  // from each peer.
  Bytes outgoing(size_t segment, size_t i, int owner) const {
    const size_t index = segment % slots_ * (width_ + peers_) + i;
    return memory_.subspan(index * most_, compression_.payloads.bytes(compression_.codec, range(owner, segment).count));
  }
  Bytes landing(size_t segment, int peer, int owner) const {
    return outgoing(segment, width_ + size_t(rotation_.distance(peer) - 1), owner);
  }

  Net& net_;
  const Compression& compression_;
  const Layout& layout_;
  Scratch& scratch_;
  const pattern::Rotation rotation_{net_.rank(), net_.size()};
  const bool on_host_ = scratch_.device().is_host();
  const size_t peers_ = size_t(net_.size() - 1), width_ = std::max<size_t>(peers_, 1);
  const bool has_slow_hosts_ = !compression_.owners.empty();
  const size_t usual_segment_ = segment_for(compression_.codec, layout_, scratch_.device());
  const size_t segment_ = has_slow_hosts_ ? shortened(usual_segment_, compression_.codec, layout_) : usual_segment_;
  const size_t most_ =
      kernels::round_up(compression_.payloads.bytes(compression_.codec, std::min(largest_of(layout_), segment_)), 64);
  // segments_, in_flight_ and lag_ count segments.
  const size_t segments_ = (largest_of(layout_) + segment_ - 1) / segment_;
  const size_t in_flight_ =
      std::max((kWindow + width_ - 1) / width_,
               has_slow_hosts_ ? lag_to_fill(compression_.link, most_* compression_.owners.size()) : 0);
  const size_t lag_ = std::max(in_flight_, kLeastLag);
  // The segments that threads process at once. A longer batch delays its first result.
  const size_t batch_ = std::min(compression_.payloads.batch_for(has_slow_hosts_ ? segments_ / 4 : segments_),
                                 std::max(lag_ / 2, kLeastLag));
  size_t slots_ = 0, encoded_results_ = 0, completed_ = 0;

  Kind kind_ = Kind::none;
  ConstBuffer in_;
  Buffer out_, own_, own_residual_;  // own_ is the result of this rank's chunk.
  Bytes memory_;
  // With room for all exchanges between the two shots of a segment, its result waits for no later terms.
  Window window_{net_, has_slow_hosts_ ? 2 * width_ * (lag_ + 1) : on_host_ ? window_for(net_, most_) : width_};
  // For each segment, the number of exchanges that had begun at the end of each shot.
  std::vector<size_t> terms_end_, results_end_;
  size_t encoded_terms_ = 0, own_elements_ = 0;
  std::vector<codec::Part> parts_;
  Stopwatch clock_;
};

// Runs body(shots), with the shots that suit the number of ranks.
template <class Body>
void with_shots(Net& net, const Layout& layout, const Compression& compression, Scratch& scratch, Body&& body) {
  if (relays(compression)) return body(RelayedShots(net, layout, compression, scratch));
  body(TwoShot(net, layout, compression, scratch));
}

}  // namespace

void two_shot_allreduce(Net& net, ConstBuffer in, Buffer out, const Compression& compression, Scratch& scratch) {
  if (in.count == 0) return;
  const size_t ranks = size_t(net.size()), owners = compression.owners.empty() ? ranks : compression.owners.size();
  const Layout layout = relays(compression)
                            ? spread_layout(in.count, kLeastChunk, ranks)
                            : layout_for(compression.owners, layout_of(Partition{in.count, owners}), net.size());
  with_shots(net, layout, compression, scratch, [&](auto&& shots) { shots.allreduce(in, out); });
}

void compressed_reduce_scatter(Net& net, ConstBuffer in, Buffer out, const Layout& layout,
                               const Compression& compression, Scratch& scratch) {
  compression.feedback.report = {};
  if (largest_of(layout) == 0) return;
  with_shots(net, layout, compression, scratch, [&](auto&& shots) { shots.reduce_scatter(in, out); });
  compression.feedback.report.kept = out.count;
}

void compressed_allgather(Net& net, ConstBuffer in, Buffer out, const Layout& layout, const Compression& compression,
                          Scratch& scratch) {
  codec::Report& report = compression.feedback.report = {};
  if (largest_of(layout) == 0) return;
  with_shots(net, layout, compression, scratch,
             [&](auto&& shots) { report.sent = shots.allgather(in, out, compression.residual); });
}

}  // namespace pycoll::algo
